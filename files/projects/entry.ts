/** A time loses some digits when it is set. */
const TIME_TOLERANCE_MS = 0.01

/** A file, a folder or a symbolic link. Its path is relative to the archived folder. */
export interface Entry {
  path: string
  type: 'file' | 'folder' | 'link'
  /** It is 0 for a folder or a link. */
  bytes: number
  /** Milliseconds since 1970. Scripts often find their newest checkpoint by this time. */
  modified: number
  executable?: boolean
  /** The permission bits. Without them, the receiver's umask decides. */
  mode?: number | undefined
  /** Files of one listing or snapshot that have the same value are hard links to each other. */
  inode?: string | undefined
  /** It is set if the file has holes. */
  isSparse?: true
  target?: string
}

/** An entry with what status.ts has found out about it. */
export interface Status extends Entry {
  digest?: string | undefined
  stamp?: string | undefined
  /** It is set if the file was so new that it could change again without getting another time. */
  isRacy?: true
}

export function isSameTime(a: number, b: number | undefined): boolean {
  return b !== undefined && Math.abs(a - b) < TIME_TOLERANCE_MS
}

/** Whether two entries have the same content, judged by their sizes and times. A folder's time changes with its files, so it does not count. */
export function isSameVersion(a: Entry | undefined, b: Entry | undefined): boolean {
  if (a === undefined || b === undefined || a.type !== b.type) return false
  if (a.type !== 'file') return a.target === b.target
  return a.bytes === b.bytes && isSameTime(a.modified, b.modified)
}

/** Like {@link isSameVersion}, but it also compares the digests if both entries have one. */
export function isSameContent(a: Status | undefined, b: Status | undefined): boolean {
  return isSameVersion(a, b) && (a!.digest === undefined || b!.digest === undefined || a!.digest === b!.digest)
}

/** Returns `a` and `a/b` for `a/b/c`. */
export function parentsOf(path: string): string[] {
  return Array.from(path.matchAll(/\//g), ({ index }) => path.slice(0, index))
}
