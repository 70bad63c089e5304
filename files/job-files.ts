/** What this module needs to know of the jobs above it. */

import type { Extent } from '../system/disk/index.ts'

/** The largest file that is accepted from a peer. It fits the result of the largest split model. */
export const MAX_FILE_BYTES = 4 * 2 ** 40

/** An output file of a job: a part of a checkpoint, a manifest, or the exported model. */
export interface JobFile {
  /** A relative path with forward slashes, such as `model.onnx` or `checkpoints/000123/manifest.json`. */
  name: string
  bytes: number
  cid: string
  /** If the job has gone on without a majority: the branch whose files are listed. */
  branch?: string
}

/** Where a node has a job's file: at a path, or in pieces. It has neither field if the caller has to download the file. */
export interface FileLocation {
  path?: string
  extents?: Extent[]
}

/** A job whose results a node delivers. */
export interface JobDelivery {
  /** The job's folder on this node. */
  folder: string
  hasEnded: boolean
  isSubmitter: boolean
  /** On the submitting node, the local paths of the newest snapshot's chain. */
  snapshot: string[]
  /** The branch that the snapshot belongs to, unless that is the trunk. */
  branch?: string | undefined
  /** Whether the job has had branches, and has ended on one without any snapshot. */
  keptNoFiles?: boolean
  /** Adds a line to the job's log, unless that has it already. */
  log(level: 'info' | 'warn', message: string): void
}

/** Returns the hidden file in which a node notes the hash of a large one. */
export function cacheFileOf(path: string): string {
  return path.replace(/[^/]+$/, '.$&.cid')
}
