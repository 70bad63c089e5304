import type { Hash } from 'node:crypto'
import { addPlanes, COLOUR_SCALE, GREY_SCALING, sampleSize } from '../splits.ts'
import type { SourceFile } from './files.ts'

export interface ImageSample {
  /** The id of the image within its split. */
  id: number
  /** The pixels in CHW order. If `offset` is set, they are valid only until the next image is requested. */
  bytes: Uint8Array
  label: number
  /** The position of the bytes in the file that `open` returns. */
  offset?: number
}

/** The source files of one split, either training or test. */
export interface SplitSource {
  count: number
  displayName: string
  /** Reads all images and updates `hash` with everything that was read. */
  read(hash: Hash): AsyncIterable<ImageSample>
  /** Opens the file that already contains the raw bytes of all images, if there is one. They then need not be copied to the cache. */
  open?(): Promise<SourceFile>
}

export interface ImageSource {
  /** `[channels, height, width]` */
  shape: number[]
  splits: [SplitSource, SplitSource]
  hash: Hash
  /** Returns a hash of the decoding options and of the names, sizes and modification times of the source files. It reads no images. */
  origin(): Promise<string>
}

/** One pass over all images. `labels`, `scaling` and `digest` are complete after the last image has been read. */
export class ImageScan {
  readonly labels: Int32Array[]
  scaling = GREY_SCALING
  digest = ''
  readonly #source: ImageSource

  constructor(source: ImageSource) {
    this.#source = source
    this.labels = source.splits.map(({ count }) => new Int32Array(count))
  }

  /** Yields each image with the index of its split: 0 for training and 1 for test. */
  async *all(): AsyncGenerator<[split: number, image: ImageSample]> {
    const { shape, splits, hash } = this.#source
    const plane = sampleSize(shape) / shape[0]!
    const sums = new Array<number>(shape[0]!).fill(0)
    for (const [split, { read }] of splits.entries()) {
      for await (const image of read(hash)) {
        this.labels[split]![image.id] = image.label
        if (split === 0 && sums.length > 1) addPlanes(image.bytes, plane, sums)
        yield [split, image]
      }
    }
    const [count, testCount] = splits.map(split => split.count) as [number, number]
    if (sums.length > 1) this.scaling = { mean: sums.map(sum => sum / (count * plane)), scale: COLOUR_SCALE }
    this.digest = hash.update(JSON.stringify({ scaling: this.scaling, shape, count, testCount })).digest('hex')
  }
}
