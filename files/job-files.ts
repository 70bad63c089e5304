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
  /** It is set if the file cannot be read any more, because somebody has edited its only copy through a hard link. */
  isEdited?: true
}

/** Where a node has a job's file: at a path, or in pieces. It has neither field if the caller has to download the file. */
export interface FileLocation {
  path?: string
  /** It is set if the node notices a change of that file, so that a user may get a hard link to it. */
  mayLink?: boolean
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
  /** Whether the node notices a change of those files; see {@link FileLocation}. */
  mayLink?: boolean
  /** The branch that the snapshot belongs to, unless that is the trunk. */
  branch?: string | undefined
  /** Whether the job has had branches, and has ended on one without any snapshot. */
  keptNoFiles?: boolean
  /** Adds a line to the job's log, unless that has it already. */
  log(level: 'info' | 'warn', message: string): void
}
