import { createHash } from 'node:crypto'
import { createRequire } from 'node:module'
import { arch, availableParallelism, cpus, hostname, platform } from 'node:os'
import { codeHash } from '../../actors/runtime/index.ts'
import { version } from '../../actors/training/node/version.ts'

/** What a run was made with: a result stands for the same run only where all of it is equal. */
export interface Versions {
  gradmesh: string
  /** Fingerprint of the modules that run, which change where versions do not. */
  code: string
  onnxruntime: string
  node: string
  /** Digest of the data, which may be a user's own. */
  data?: string
}

export function versionsHere(): Versions {
  const onnxruntime = createRequire(import.meta.url)('onnxruntime-node/package.json') as { version: string }
  return { gradmesh: version, code: codeHash(), onnxruntime: onnxruntime.version, node: process.version }
}

/**
 * What kind of machine this is.
 *
 * @param device - what the trainers of real runs train on, whose times are of this machine alone: it is then told from others of its kind
 */
export function machineHere(device?: 'gpu' | 'cpu'): string {
  const kind = `${availableParallelism()} cores of ${cpus()[0]?.model.trim() ?? 'an unknown processor'}, ${platform()} ${arch()}`
  if (device === undefined) return kind
  const host = createHash('sha256').update(hostname()).digest('hex').slice(0, 8)
  return `${kind}, real trainers on ${device === 'gpu' ? 'GPUs' : 'CPUs'}, host ${host}`
}
