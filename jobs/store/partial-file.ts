import { createHash, type Hash } from 'node:crypto'
import { EventEmitter, once } from 'node:events'
import { type FileHandle, mkdir, open, rename, rm } from 'node:fs/promises'
import { dirname } from 'node:path'
import { digestId } from '../../actors/index.ts'
import { allocatePiece } from '../../mesh/index.ts'
import { isAllZeros } from '../../system/disk/index.ts'
import { type Content, hashFile } from './content.ts'

/** The file is flushed in the background after this many bytes. That bounds what a power cut loses, and the wait at the end. */
const FLUSH_BYTES = 32 * 2 ** 20

/** The beginning of a file that is being fetched. It only grows at its end, so its size tells where to resume. */
export class PartialFile {
  bytes: number
  readonly #path: string
  readonly #file: FileHandle
  #hash: Hash
  readonly #changes = new EventEmitter().setMaxListeners(0)
  #isClosed = false
  #unflushed = 0
  #flushing: Promise<void> = Promise.resolve()

  private constructor(path: string, file: FileHandle, { hash, bytes }: { hash: Hash; bytes: number }) {
    this.#path = path
    this.#file = file
    this.#hash = hash
    this.bytes = bytes
  }

  static async open(path: string, signal: AbortSignal): Promise<PartialFile> {
    await mkdir(dirname(path), { recursive: true, mode: 0o700 })
    const file = await open(path, 'a+')
    try {
      return new PartialFile(path, file, await hashFile(path, signal))
    } catch (error) {
      await file.close()
      throw error
    }
  }

  async append(piece: Uint8Array): Promise<void> {
    // A sparse file keeps its larger holes.
    const skip = () => this.#file.truncate(this.bytes + piece.length).then(() => ({ bytesWritten: piece.length }))
    const writing = isAllZeros(piece) ? skip() : this.#file.write(piece)
    this.#hash.update(piece)
    const { bytesWritten } = await writing
    // A write is short if the disk has filled up. The next one then reports that.
    if (bytesWritten < piece.length) await this.#file.appendFile(piece.subarray(bytesWritten))
    this.bytes += piece.length
    this.#changes.emit('change')
    this.#unflushed += piece.length
    if (this.#unflushed < FLUSH_BYTES) return
    this.#unflushed = 0
    this.#flushing = this.#flushing.then(() => this.#file.datasync())
    // `moveTo` reports the error.
    this.#flushing.catch(() => {})
  }

  /** Waits for a range and returns it, unverified. @returns undefined if the file is closed or cleared first */
  async read(offset: number, length: number, signal: AbortSignal): Promise<Uint8Array | undefined> {
    while (!this.#isClosed && this.bytes < offset + length) await once(this.#changes, 'change', { signal })
    if (this.#isClosed) return undefined
    const { buffer, bytesRead } = await this.#file.read(allocatePiece(length), 0, length, offset)
    return bytesRead === length ? buffer : undefined
  }

  matches({ cid, bytes }: Content): boolean {
    return this.bytes === bytes && digestId(this.#hash.copy().digest()) === cid
  }

  async clear(): Promise<void> {
    await this.#file.truncate()
    this.#hash = createHash('sha256')
    this.bytes = 0
  }

  async moveTo(path: string): Promise<void> {
    await this.#flushing
    await this.#file.sync()
    await mkdir(dirname(path), { recursive: true })
    await rename(this.#path, path)
  }

  /** Closes the file, and deletes it unless it has something to resume from. */
  async close(): Promise<void> {
    this.#isClosed = true
    this.#changes.emit('change')
    await this.#file.close()
    if (this.bytes === 0) await rm(this.#path, { force: true })
  }
}
