import { createHash } from 'node:crypto'
import { createRequire } from 'node:module'
import { arch, availableParallelism, cpus, hostname, platform } from 'node:os'
import { codeHash } from '../../actors/index.ts'
import { version } from '../../jobs/version.ts'

/** The software and data that produced a run. A stored result is reused only if all of these match. */
export interface Versions {
  gradmesh: string
  /** A hash of the source modules, which can change while the version stays the same. */
  code: string
  onnxruntime: string
  node: string
  /** The digest of the dataset, which the user may have edited. */
  data?: string
}

export function versionsHere(): Versions {
  const onnxruntime = createRequire(import.meta.url)('onnxruntime-node/package.json') as { version: string }
  return { gradmesh: version, code: codeHash(), onnxruntime: onnxruntime.version, node: process.version }
}

/**
 * Describes this machine for the report.
 *
 * @param device - the device type of real runs. Their times are valid only on this host, so the description then includes a host name hash.
 */
export function machineHere(device?: 'gpu' | 'cpu'): string {
  const kind = `${availableParallelism()} cores of ${cpus()[0]?.model.trim() ?? 'an unknown processor'}, ${platform()} ${arch()}`
  if (device === undefined) return kind
  const host = createHash('sha256').update(hostname()).digest('hex').slice(0, 8)
  return `${kind}, real trainers on ${device === 'gpu' ? 'GPUs' : 'CPUs'}, host ${host}`
}
