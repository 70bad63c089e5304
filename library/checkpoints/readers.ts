/** Keeps a checkpoint in its run folder while it is read, also by another process or machine. A reader leaves a marker file in it. */
import { randomUUID } from 'node:crypto'
import { readdirSync, rmSync, statSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'

const MARKER = /^\.reader-.*\.tmp$/
/** A marker expires, because its process may have been killed. */
const MARKER_TTL_MS = 6 * 3_600_000

/** Protects the checkpoint in this folder from deletion. Returns a function that ends the protection. */
export function holdCheckpoint(folder: string): () => void {
  const marker = join(folder, `.reader-${randomUUID()}.tmp`)
  try {
    writeFileSync(marker, '')
  } catch {
    // A folder that cannot be written is read without protection, and the reader reports a file that has gone.
    return () => {}
  }
  return () => rmSync(marker, { force: true })
}

export function isHeld(folder: string): boolean {
  const writtenAt = (name: string): number => statSync(join(folder, name), { throwIfNoEntry: false })?.mtimeMs ?? 0
  return readdirSync(folder).some(name => MARKER.test(name) && Date.now() - writtenAt(name) < MARKER_TTL_MS)
}
