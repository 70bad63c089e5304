/** Takes a job's file from the folder of a node on this machine, which is several times faster than reading it through the node. */
import type { Stats } from 'node:fs'
import { stat } from 'node:fs/promises'
import { buffer } from 'node:stream/consumers'
import { NotFoundError } from '../../common/index.ts'
import { createAtomically, readExtents, writeAtomically } from '../../system/disk/index.ts'
import type { FileLocation, JobFile } from '../job-files.ts'
import { totalBytes } from '../projects/index.ts'

/** A smaller file is not worth two requests. */
const MIN_BYTES = 2 ** 20
const CHUNK_BYTES = 2 ** 22

interface CallOptions {
  signal?: AbortSignal
}

export interface FileSource {
  file(job: string, name: string, options: CallOptions & { offset?: number }): AsyncIterable<Uint8Array>
  locateFile?(job: string, name: string, options: CallOptions): Promise<FileLocation>
}

export interface LocalCopyOptions extends CallOptions {
  /** Makes a file from the node's, which must not change. Only with `mayLink` may the user get a hard link to that. */
  copy(source: string, temporary: string, mayLink: boolean): Promise<void>
}

/** Creates `path` atomically. Returns false if the caller has to download the file. */
export async function copyFromNode(
  service: FileSource,
  job: string,
  file: JobFile,
  path: string,
  options: LocalCopyOptions
): Promise<boolean> {
  const { copy, signal } = options
  if (file.bytes < MIN_BYTES) return false
  const located = await service.locateFile?.(job, file.name, { signal }).catch(error => {
    // If the file is missing, the download says so.
    if (error instanceof NotFoundError) return undefined
    throw error
  })
  const { path: source, extents = [], mayLink = false } = located ?? {}
  // A node in a container has other paths.
  const found = await stat(source ?? extents[0]?.path ?? '').catch(() => undefined)
  if (found === undefined || (source === undefined ? totalBytes(extents) : found.size) !== file.bytes) return false
  // Only nodes that outlive the command have pieces. They keep them on disk, so nobody has to wait for the flush of this copy.
  if (source === undefined)
    await writeAtomically(path, readExtents(extents, new Uint8Array(CHUNK_BYTES)), { mode: 0o644, flush: 'nothing' })
  else if (!(await isLinkTo(found, path))) await createAtomically(path, temporary => copy(source, temporary, mayLink))
  // A node counts a file as fetched when it has sent its end.
  await buffer(service.file(job, file.name, { offset: file.bytes - 1, signal }))
  return true
}

/** An earlier fetch may have made the link. A rename onto it would do nothing, and leave the temporary name behind. */
async function isLinkTo({ dev, ino }: Stats, path: string): Promise<boolean> {
  const present = await stat(path).catch(() => undefined)
  return present?.dev === dev && present.ino === ino
}
