// The classic preset's pass over all images, which decodes them and finds their mean and their digest.
import { createHash, type Hash } from 'node:crypto'
import { MalformedError } from '../../common/index.ts'
import { badRecordsError } from '../bad-records.ts'
import type { IndexContext, NdArray } from '../formats/types.ts'
import { checkImage } from '../images/decode.ts'
import { createPace, throwIfAborted } from '../pace.ts'
import type { RecordSource } from '../records/record-source.ts'
import { COLOUR_SCALE, GREY_SCALING } from '../splits.ts'
import type { Scaling } from '../types.ts'
import { DECODE_CONCURRENCY, decodeToPlanes, type ImageFormat } from './classic-decode.ts'
import { NeedsStandardPreset } from './preset.ts'

/** The number of records per read, if they need no decoding. */
const RAW_RECORDS = 500
const SINGLE_BYTES = Array.from({ length: 256 }, (_, byte) => Uint8Array.of(byte))

export interface ScannedSplit {
  source: RecordSource
  displayName: string
  /** The ids of the records in the order of their files, which the digest follows. */
  order: Uint32Array
  /** How image files are decoded. */
  decoding: ImageFormat
}

export interface ScanRequest {
  format: string
  splits: ScannedSplit[]
  /** `[channels, height, width]` */
  shape: number[]
  /** Whether any record may be an image file rather than an array. */
  isEncoded: boolean
  /** The text with which the digest begins. */
  header: string
  /** The files that could not be indexed, or undefined if bad records are skipped. */
  fatalProblems: string[] | undefined
}

/** Everything that a scan finds besides the pixels and the labels. It is stored as JSON. */
export interface ScanFindings {
  scaling: Scaling
  digest: string
  /** For each split: the records that cannot be decoded, and the number of images whose EXIF orientation was not applied. */
  splits: { bad: { id: number; problem: string }[]; turned: number }[]
}

/** A record's image in CHW order with the bytes that it was decoded from, or the reason why it has none. */
export interface Sample {
  id: number
  label: number
  image?: NdArray
  stored: Uint8Array
  turned?: boolean
  problem?: string
}

/** Reads and decodes some records. With `checkOnly`, it only finds the problems, which is faster. */
export async function readSamples({ source, decoding }: ScannedSplit, ids: Uint32Array, checkOnly = false): Promise<Sample[]> {
  const columns = await source.read(ids)
  const values = Array.from(columns[source.index.fields[0].name])
  const decode = async (sample: Sample, declared: number | undefined): Promise<void> => {
    try {
      if (checkOnly) return await checkImage(sample.stored)
      const channels = declared === 1 || declared === 3 ? declared : decoding.channels
      const { turned, ...image } = await decodeToPlanes(sample.stored, { ...decoding, channels })
      Object.assign(sample, { image, turned })
    } catch (error) {
      if (!(error instanceof MalformedError)) throw error
      sample.problem = `${source.describe(sample.id)}: it ${error.message}`
    }
  }
  const decodes: Promise<void>[] = []
  const samples = values.map((value, i): Sample => {
    const [id, label] = [ids[i], columns['label'][i] as number]
    if (value instanceof Uint8Array) {
      const sample = { id, label, stored: value }
      decodes.push(decode(sample, columns['channels']?.[i] as number | undefined))
      return sample
    }
    const image = value as NdArray
    if (!(image.data instanceof Uint8Array)) throw new NeedsStandardPreset('the samples are floats')
    return { id, label, image, stored: image.data }
  })
  await Promise.all(decodes)
  return samples
}

/** One pass over all images. `labels` and `findings` are complete when it has ended. */
export class ImageScan {
  readonly labels: Int32Array[]
  readonly findings: ScanFindings
  readonly #request: ScanRequest
  readonly #hash: Hash
  /** The sum of each channel's bytes in the training split. They are integers, so they are exact in any order. */
  readonly #sums: number[]
  /** Set once the scan is bound to fail, and only has to name the other bad records. */
  #isFailing: boolean

  constructor(request: ScanRequest) {
    this.labels = request.splits.map(({ order }) => new Int32Array(order.length))
    this.findings = { scaling: GREY_SCALING, digest: '', splits: request.splits.map(() => ({ bad: [], turned: 0 })) }
    this.#request = request
    this.#hash = createHash('sha256').update(request.header)
    this.#sums = new Array<number>(request.shape[0]).fill(0)
    this.#isFailing = Boolean(request.fatalProblems?.length)
  }

  /**
   * Yields the samples in the order of their files, some at a time, with the index of their split.
   *
   * @throws MalformedError that names all bad records unless they are skipped, or NeedsStandardPreset
   */
  async *samples({ signal, onProgress }: IndexContext): AsyncGenerator<[split: number, samples: Sample[]]> {
    const { format, splits, shape, isEncoded, fatalProblems = [] } = this.#request
    const step = isEncoded ? DECODE_CONCURRENCY : RAW_RECORDS
    const read = (split: ScannedSplit, start: number) => {
      const samples = readSamples(split, split.order.subarray(start, start + step), this.#isFailing)
      // The error is thrown when these records have their turn, unless an earlier one ends the scan.
      samples.catch(() => {})
      return samples
    }
    // Compressed files are inflated at the same time.
    const firstReads = splits.map(split => read(split, 0))
    for (const [i, split] of splits.entries()) {
      const { order, displayName } = split
      const pace = createPace(`reading ${displayName}`, signal)
      if (format === 'idx') this.#hash.update(`${order.length}x${shape[1]}x${shape[2]};`)
      let next = firstReads[i]
      for (let start = 0; start < order.length; start += step) {
        const current = next
        next = read(split, start + step)
        const samples = await current
        for (const sample of samples) this.#add(i, sample)
        if (!this.#isFailing) yield [i, samples]
        onProgress?.(start + samples.length, order.length)
        throwIfAborted(signal, `reading ${displayName}`)
        if (pace.due()) await pace.rest()
      }
      if (format === 'idx') this.#hash.update(`${order.length};`).update(new Uint8Array(this.labels[i]))
    }
    const problems = this.findings.splits.flatMap(({ bad }) => bad.map(({ problem }) => problem))
    if (this.#isFailing) throw badRecordsError([...new Set([...fatalProblems, ...problems])])
    this.#finish()
  }

  #add(split: number, { id, label, image, stored, turned, problem }: Sample): void {
    const { format, shape, isEncoded, fatalProblems } = this.#request
    const found = this.findings.splits[split]
    this.labels[split][id] = label
    if (problem !== undefined) {
      found.bad.push({ id, problem })
      this.#isFailing = fatalProblems !== undefined
    }
    if (image === undefined || this.#isFailing) return
    if (!isEncoded && image.data !== stored) throw new NeedsStandardPreset('only some of the images are encoded')
    const [channels, height, width] = image.shape
    if (channels !== shape[0] || height !== shape[1] || width !== shape[2]) throw new NeedsStandardPreset('the images differ in size')
    if (turned) found.turned++
    if (split === 0 && shape[0] > 1) addPlanes(image.data as Uint8Array, this.#sums)
    // Each format hashes a record as its files store it.
    if (format === 'cifar') this.#hash.update(SINGLE_BYTES[label])
    this.#hash.update(stored)
    if (format === 'images' || format === 'lmdb') this.#hash.update(`${label};`)
  }

  #finish(): void {
    const { format, shape } = this.#request
    const { findings } = this
    const [count, testCount] = this.labels.map(labels => labels.length)
    const pixels = (count - findings.splits[0].bad.length) * shape[1] * shape[2]
    if (shape[0] > 1) findings.scaling = { mean: this.#sums.map(sum => sum / pixels), scale: COLOUR_SCALE }
    if (format === 'images' || format === 'lmdb') this.#hash.update(JSON.stringify({ scaling: findings.scaling, shape, count, testCount }))
    findings.digest = this.#hash.digest('hex')
  }
}

/** Adds the bytes of each channel of an image to that channel's sum. */
function addPlanes(image: Uint8Array, sums: number[]): void {
  const plane = image.length / sums.length
  const view = new DataView(image.buffer, image.byteOffset, image.length)
  for (let c = 0, i = 0; c < sums.length; c++) {
    const end = i + plane
    let sum = 0
    // Adding four bytes at a time, as two pairs, takes less than half the time.
    for (; i + 4 <= end; i += 4) {
      const word = view.getInt32(i, true)
      const pairs = (word & 0xff00ff) + ((word >>> 8) & 0xff00ff)
      sum += (pairs & 0xffff) + (pairs >>> 16)
    }
    for (; i < end; i++) sum += image[i]
    sums[c] += sum
  }
}
