import { rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { AbortedError } from '../../../common/index.ts'
import type { ReplicaLink } from '../../spec/parts.ts'

/**
 * Creates a file that exists until the link's generation ends, and returns its path. A Python process that waits in a collective reads no
 * requests, so one of its threads watches this file instead.
 */
export function generationFile({ folder, signal }: ReplicaLink, part: number): string {
  if (signal.aborted) throw new AbortedError('the generation has ended')
  const path = join(folder, `part-${part}`)
  writeFileSync(path, '')
  signal.addEventListener('abort', () => rmSync(path, { force: true }), { once: true })
  return path
}
