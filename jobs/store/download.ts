import { setMaxListeners } from 'node:events'
import { MalformedError } from '../../common/index.ts'
import { type BulkReads, type Priority, recyclePiece } from '../../mesh/index.ts'
import type { Content } from './content.ts'
import type { Holders } from './holders.ts'
import type { PartialFile } from './partial-file.ts'
import { PIECE_PROTOCOL } from './protocol.ts'

/** Pieces are written in their order, and at most this many bytes wait in memory for an earlier piece or for the disk. */
const MAX_AHEAD_BYTES = 32 * 2 ** 20

export interface Download {
  content: Content
  file: PartialFile
  reads: BulkReads
  holders: Holders
  signal: AbortSignal
  priority(): Priority
  onProgress(bytes: number): void
}

/** Appends what a partial file lacks. Each holder is asked for the next piece whenever its window has room, so a faster one sends more. */
export async function downloadRest({ content, file, reads, holders, priority, onProgress, ...init }: Download): Promise<void> {
  const ended = new AbortController()
  const signal = AbortSignal.any([init.signal, ended.signal])
  setMaxListeners(0, signal)
  const pieces: Promise<Uint8Array>[] = []
  let requested = file.bytes

  async function read(first: string, offset: number, length: number): Promise<Uint8Array> {
    for (let peer = first; ; peer = await holders.next(signal)) {
      try {
        const what = { cid: content.cid, offset, length, ...(holders.isReader(peer) && { waits: priority() }) }
        const piece = await reads.read(peer, PIECE_PROTOCOL, what, { bytes: length, priority: priority(), signal, isRecycled: true })
        if (piece.length !== length) throw new MalformedError(`${peer} has sent ${piece.length} bytes of a file instead of ${length}`)
        holders.delivered(peer)
        return piece
      } catch (error) {
        signal.throwIfAborted()
        holders.failed(peer, error as Error)
      }
    }
  }

  function request(peer: string): void {
    const length = Math.min(reads.window(peer).pieceBytes, content.bytes - requested)
    const piece = read(peer, requested, length)
    requested += length
    pieces.push(piece)
    // The loop below throws a piece's error when it gets to that piece.
    piece.then(fillWindows).catch(() => {})
  }

  function fillWindows(): void {
    while (!signal.aborted && requested < Math.min(content.bytes, file.bytes + MAX_AHEAD_BYTES)) {
      const peer = holders.available().find(peer => reads.window(peer).hasRoom)
      if (peer === undefined) return
      request(peer)
    }
  }

  try {
    while (file.bytes < content.bytes) {
      signal.throwIfAborted()
      fillWindows()
      // If other downloads fill the windows, this one queues a piece behind theirs.
      if (pieces.length === 0) request(await holders.next(signal))
      const piece = await pieces.shift()!
      await file.append(piece)
      recyclePiece(piece)
      onProgress(file.bytes)
    }
  } finally {
    ended.abort()
  }
}
