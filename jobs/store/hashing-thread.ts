/** The thread that hashes a large file for content.ts, and may copy it in the same pass. It loads nothing of a node, so that it starts at once. */
import { createHash } from 'node:crypto'
import { closeSync, fchmodSync, openSync, readSync, statSync, writeFileSync } from 'node:fs'
import { getPriority, setPriority } from 'node:os'
import { connectToParent, type Side } from '../../system/ipc/index.ts'

/** A chunk of this size stays in the processor's cache between reading, hashing and writing. */
const CHUNK_BYTES = 2 ** 18
/** With this much more niceness, a thread gets about a tenth of a core that a trainer needs, and all of an idle one. */
const YIELDING_NICENESS = 10
const MAX_NICENESS = 19

interface Hashed {
  digest: Uint8Array
  bytes: number
}

interface Copy {
  source: string
  target: string
  /** Whether the thread lowers its priority, which it cannot raise again. */
  givesWay: boolean
}

export interface HashingThread {
  calls: {
    hash(path: string): Hashed
    /** It returns the system's error code if it fails. */
    copy(request: Copy): Hashed | { code: string }
  }
}

function hash(path: string, onChunk?: (chunk: Uint8Array) => void): Hashed {
  const sum = createHash('sha256')
  const chunk = new Uint8Array(CHUNK_BYTES)
  const file = openSync(path, 'r')
  try {
    let bytes = 0
    for (let read = readSync(file, chunk); read > 0; read = readSync(file, chunk)) {
      sum.update(chunk.subarray(0, read))
      onChunk?.(chunk.subarray(0, read))
      bytes += read
    }
    return { digest: sum.digest(), bytes }
  } finally {
    closeSync(file)
  }
}

function copy({ source, target, givesWay }: Copy): Hashed | { code: string } {
  if (givesWay) giveWay()
  let file: number | undefined
  try {
    const opened = openSync(target, 'w', 0o600)
    file = opened
    const hashed = hash(source, chunk => writeFileSync(opened, chunk))
    fchmodSync(opened, statSync(source).mode & 0o777)
    return hashed
  } catch (error) {
    const { code } = error as NodeJS.ErrnoException
    if (code === undefined) throw error
    return { code }
  } finally {
    if (file !== undefined) closeSync(file)
  }
}

/** Only on Linux is a priority that of one thread. */
function giveWay(): void {
  try {
    if (process.platform === 'linux') setPriority(Math.min(MAX_NICENESS, getPriority() + YIELDING_NICENESS))
  } catch {
    // A sandbox may forbid it.
  }
}

connectToParent<Side, HashingThread>({ calls: { hash: path => hash(path), copy } })
