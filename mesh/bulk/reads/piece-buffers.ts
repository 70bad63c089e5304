// Reuses the memory of pieces. V8 collects its whole heap whenever some tens of megabytes of buffers have been allocated.
import { MAX_CHUNK_BYTES } from '../limits.ts'

const MIN_REUSED_BYTES = MAX_CHUNK_BYTES / 4
const MAX_SPARE_BUFFERS = 32
/** The spare buffers are freed when no piece has been recycled for this long. */
const IDLE_TIMEOUT_MS = 5000

const spare: ArrayBufferLike[] = []
const inUse = new WeakSet<Uint8Array>()
let idleTimer: NodeJS.Timeout | undefined

/** Returns a buffer with arbitrary content, for a piece of at most 1 MiB. */
export function allocatePiece(bytes: number): Uint8Array {
  if (bytes < MIN_REUSED_BYTES) return Buffer.allocUnsafeSlow(bytes)
  const piece = Buffer.from(spare.pop() ?? Buffer.allocUnsafeSlow(MAX_CHUNK_BYTES).buffer, 0, bytes)
  inUse.add(piece)
  return piece
}

/** Takes back a piece that nothing reads any more. One that did not come from {@link allocatePiece} is ignored. */
export function recyclePiece(piece: Uint8Array): void {
  if (!inUse.delete(piece) || spare.length >= MAX_SPARE_BUFFERS) return
  spare.push(piece.buffer)
  idleTimer = idleTimer?.refresh() ?? setTimeout(() => spare.splice(0), IDLE_TIMEOUT_MS).unref()
}
