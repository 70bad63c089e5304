import type { Readable } from 'node:stream'
import type { Glob } from '../glob.ts'
import type { FileEntry } from '../types.ts'

/** What a server reports about a file. */
export type FileInfo = Pick<FileEntry, 'size' | 'etag' | 'modified'>

/** The contents of a folder at any depth, by their names relative to it. The order is arbitrary. */
export interface FolderContents {
  files: (FileInfo & { name: string })[]
  folders: string[]
}

/** Runs one request, which it repeats after transient failures, and limits how many run at once. `url` names the request in messages. */
export type Attempt = <T>(url: string, request: () => Promise<T>) => Promise<T>

/** The context of one call to an {@link ObjectStore}. */
export interface Call {
  attempt: Attempt
  signal: AbortSignal
}

/** The protocol of one kind of server. A request that may succeed later throws an error that is not a `GradmeshError`. */
export interface ObjectStore {
  /** Returns undefined if `url` is not a file. */
  stat(url: string, call: Call): Promise<FileInfo | undefined>
  /** Returns undefined if `url` is not a folder. It may leave out files that do not match `glob`. */
  walk(url: string, glob: Glob | undefined, call: Call): Promise<FolderContents | undefined>
  /**
   * Makes one attempt to request a range of at least one byte. The caller repeats it, because a failure can occur in the middle of the body.
   *
   * @returns undefined if the server can only send the whole file
   * @throws MalformedError if the file has changed
   */
  get(file: FileEntry, offset: number, length: number, signal: AbortSignal): Promise<Readable | undefined>
  /** Stores the first `size` bytes of a local file. Readers see either the earlier file or all of the new one. */
  put?(url: string, path: string, size: number, call: Call): Promise<void>
  close?(): void
}

/** A request fails if the server sends nothing for this long. */
export const IDLE_TIMEOUT_MS = 30_000

/** Returns whether a request that received this HTTP status may succeed later. */
export function isTransient(status: number): boolean {
  return status === 408 || status === 429 || (status >= 500 && status !== 501)
}

/** Returns an ETag without its quotes. */
export function bareEtag(etag: string | undefined): { etag?: string } {
  return etag ? { etag: etag.replace(/^"(.*)"$/, '$1') } : {}
}

/** Yields the chunks of a response, and fails if the server stops sending. */
export async function* chunksOf(body: Readable, idleTimeoutMs = IDLE_TIMEOUT_MS): AsyncGenerator<Buffer> {
  const timer = setTimeout(() => body.destroy(new Error(`no data arrived for ${idleTimeoutMs / 1000} s`)), idleTimeoutMs)
  try {
    for await (const chunk of body) {
      yield chunk
      timer.refresh()
    }
  } finally {
    clearTimeout(timer)
  }
}
