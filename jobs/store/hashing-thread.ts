/** The thread that hashes a large file for `contentOf`. It loads nothing of a node, so that it starts at once. */
import { createHash } from 'node:crypto'
import { closeSync, openSync, readSync } from 'node:fs'
import { connectToParent, type Side } from '../../system/ipc/index.ts'

/** A chunk of this size stays in the processor's cache between reading and hashing. */
const CHUNK_BYTES = 2 ** 18

export interface HashingThread {
  calls: { hash(path: string): { digest: Uint8Array; bytes: number } }
}

function hash(path: string) {
  const sum = createHash('sha256')
  const chunk = new Uint8Array(CHUNK_BYTES)
  const file = openSync(path, 'r')
  try {
    let bytes = 0
    for (let read = readSync(file, chunk); read > 0; read = readSync(file, chunk)) {
      sum.update(chunk.subarray(0, read))
      bytes += read
    }
    return { digest: sum.digest(), bytes }
  } finally {
    closeSync(file)
  }
}

connectToParent<Side, HashingThread>({ calls: { hash } })
