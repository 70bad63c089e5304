/** Hands tensors to the Python process through arenas, which it maps. */

import { invariant } from '../../../common/index.ts'
import type { DataBatch, Tensor } from '../../../datasets/index.ts'
import { type Arena, arenaOf, createArena } from '../../../native/index.ts'
import { TURN_FLOATS } from '../../exchange/slices.ts'
import { copyInSlices } from '../sliced-work.ts'
import type { BatchSpec, Place, SharedTensor } from './schema.ts'

type Values = Float32Array | Int32Array

/** Tensors start at multiples of this many bytes, which vector instructions read fastest. */
const ALIGNMENT = 64

/** Returns the place of an array that is in an arena. An empty array has none. */
export function placeOf(values: Values): Place | undefined {
  const arena = arenaOf(values.buffer)
  invariant(arena !== undefined || values.length === 0, 'an array that Python shares is in an arena')
  return arena && { ...arena.share(), byteOffset: values.byteOffset, length: values.length }
}

/** An arena for copies of arrays that are in private memory. Each use overwrites the previous one. */
export class Staging {
  #arena: Arena | undefined

  /** Returns the array's own place if it is in an arena, and otherwise that of a copy. */
  share(values: Values): Place | undefined {
    return arenaOf(values.buffer) === undefined ? this.#copy([values])[0] : placeOf(values)
  }

  /** Like {@link share}, for an array that may be as large as the model. */
  async shareInSlices(values: Float32Array): Promise<Place | undefined> {
    if (values.length <= TURN_FLOATS || arenaOf(values.buffer) !== undefined) return this.share(values)
    if (this.#arena === undefined || this.#arena.bytes < values.byteLength) {
      this.close()
      this.#arena = createArena(values.byteLength, { lazy: true })
    }
    return placeOf(await copyInSlices(this.#arena.floats(0, values.length), values))
  }

  /** Copies the tensors of a batch, and returns their description for the Python process. */
  batch({ count, inputs, labels }: DataBatch): BatchSpec {
    const tensors = [labels, ...Object.values(inputs)]
    const places = this.#copy(tensors.map(tensor => tensor.data))
    const entry = ({ data, shape }: Tensor, i: number): SharedTensor => ({
      type: data instanceof Int32Array ? 'int32' : 'float32',
      shape,
      place: places[i]
    })
    const entries = tensors.map(entry)
    return { count, labels: entries[0], inputs: Object.fromEntries(Object.keys(inputs).map((name, i) => [name, entries[i + 1]])) }
  }

  close(): void {
    this.#arena?.close()
    this.#arena = undefined
  }

  #copy(arrays: Values[]): (Place | undefined)[] {
    const padded = ({ byteLength }: Values) => Math.ceil(byteLength / ALIGNMENT) * ALIGNMENT
    const bytes = arrays.reduce((sum, values) => sum + padded(values), ALIGNMENT)
    if (this.#arena === undefined || this.#arena.bytes < bytes) {
      // Batches of varying length would otherwise replace the arena again and again.
      const size = this.#arena === undefined ? bytes : 2 * bytes
      this.close()
      this.#arena = createArena(size)
    }
    const { buffer } = this.#arena
    let offset = 0
    return arrays.map(values => {
      const copy = new (values instanceof Int32Array ? Int32Array : Float32Array)(buffer, offset, values.length)
      copy.set(values)
      offset += padded(values)
      return placeOf(copy)
    })
  }
}
