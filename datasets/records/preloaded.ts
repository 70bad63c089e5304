// Reads records whose images were decoded while the dataset was planned.
import { closeSync, openSync, readSync } from 'node:fs'
import { MalformedError } from '../../common/index.ts'
import type { Columns, NdArray, RecordReader, SplitIndex } from '../formats/types.ts'
import { sampleSize } from '../splits.ts'

/** The images of a split by id, where null is a bad one, or the position of each among the equally large images of a file. */
export type PreloadedImages = (NdArray | null)[] | { file: string; shape: number[]; positions: Uint32Array }

export interface Preloaded {
  images: PreloadedImages
  labels: Int32Array
}

export function preloadedReader({ fields: [input] }: SplitIndex, { images, labels }: Preloaded): RecordReader {
  let descriptor = Array.isArray(images) ? undefined : openSync(images.file, 'r')
  const imageAt = (id: number): NdArray | null => {
    if (Array.isArray(images)) return images[id]
    const { file, shape, positions } = images
    const data = new Uint8Array(sampleSize(shape))
    const count = readSync(descriptor!, data, 0, data.length, positions[id] * data.length)
    if (count < data.length) throw new MalformedError(`${file}: became shorter while it was in use`)
    return { data, shape }
  }
  const readNow = (ids: ArrayLike<number>, fields: string[]): Columns => {
    const [values, label] = [new Array<NdArray | null>(ids.length), new Int32Array(ids.length)]
    const needsImages = fields.includes(input.name)
    for (let i = 0; i < ids.length; i++) {
      label[i] = labels[ids[i]]
      if (needsImages) values[i] = imageAt(ids[i])
    }
    return { [input.name]: values, label }
  }
  return {
    describe: id => `sample ${id}`,
    readNow,
    read: async (ids, fields) => readNow(ids, fields),
    async close() {
      if (descriptor !== undefined) closeSync(descriptor)
      descriptor = undefined
    }
  }
}
