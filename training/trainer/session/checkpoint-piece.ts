/** Lets the last checkpoint of a script serve as a piece of its model, so that the weights are not written again. See jobs/tensor-names.ts. */
import { createHash } from 'node:crypto'
import { createReadStream, type Stats } from 'node:fs'
import { link, readFile, rename, rm, stat } from 'node:fs/promises'
import { join } from 'node:path'
import { CID } from 'multiformats/cid'
import { MalformedError } from '../../../common/index.ts'
import { TENSOR_INDEX } from '../../../jobs/records.ts'
import { flush, readHashNote, writeAtomically } from '../../../system/disk/index.ts'
import type { ModelPiece } from '../../engines/engine.ts'

/** A draft of an index has this in place of the piece's name. python/gradmesh_engine/model/tensor_pieces.py has the same word. */
const PLACEHOLDER = 'checkpoint'

export class CheckpointPiece implements ModelPiece {
  readonly #folder: string
  readonly #state: string
  readonly #offered: () => Promise<void>
  /** A node that restarts deletes a file with this ending. */
  readonly #link: string
  #linked: Stats | undefined

  /**
   * @param folder - the job's folder
   * @param state - the path that the checkpoint's tensors will have
   * @param offered - resolves when the checkpoint has been flushed and hashed, or has failed
   */
  constructor(folder: string, state: string, offered: () => Promise<void>) {
    this.#folder = folder
    this.#state = state
    this.#offered = offered
    this.#link = join(folder, '.last-checkpoint.part')
  }

  get path(): string | undefined {
    return this.#linked && this.#link
  }

  /** Gives the checkpoint's file a second name, as soon as all of it has been written. */
  async link(file: string): Promise<void> {
    await this.close()
    // On a file system without hard links, the model has pieces of its own.
    this.#linked = await link(file, this.#link).then(
      () => stat(this.#link),
      () => undefined
    )
  }

  /** @throws MalformedError if the checkpoint has been edited through the run folder meanwhile */
  async complete(names: string[]): Promise<string[]> {
    const drafts = new Map<string, { extents: [string, number, number][] }>()
    for (const name of this.#linked ? names.filter(name => TENSOR_INDEX.test(name)) : []) {
      const text = await readFile(join(this.#folder, `${name}.part`), 'utf8').catch(error =>
        error.code === 'ENOENT' ? undefined : Promise.reject(error)
      )
      if (text !== undefined) drafts.set(join(this.#folder, name), JSON.parse(text))
    }
    if (drafts.size === 0) return names
    const piece = `tensors/${await this.#hash()}`
    const { size, mtimeMs } = await stat(this.#link)
    if (size !== this.#linked!.size || mtimeMs !== this.#linked!.mtimeMs)
      throw new MalformedError("the last checkpoint has been edited before the job's end, and the model's weights are part of it")
    await rename(this.#link, join(this.#folder, piece))
    for (const [path, index] of drafts) {
      const extents = index.extents.map(([name, ...range]) => [name === PLACEHOLDER ? piece : name, ...range])
      await writeAtomically(path, JSON.stringify({ ...index, extents }))
      await rm(`${path}.part`)
    }
    return [piece, ...names]
  }

  async #hash(): Promise<string> {
    await this.#offered()
    const note = await readHashNote(this.#state, await stat(this.#link))
    if (note?.isCurrent && note.isSameFile) return Buffer.from(CID.parse(note.cid).multihash.digest).toString('hex')
    // The checkpoint's own flush has failed, or the node has replaced its file with a link to an equal one.
    await flush(this.#link)
    const hash = createHash('sha256')
    for await (const chunk of createReadStream(this.#link, { highWaterMark: 2 ** 20 })) hash.update(chunk)
    return hash.digest('hex')
  }

  /** Removes the second name, unless it has become the piece's. */
  async close(): Promise<void> {
    this.#linked = undefined
    await rm(this.#link, { force: true })
  }
}
