import path from 'node:path'
import { InvalidParametersError, MalformedError, NotFoundError } from '../../common/index.ts'
import { createPace } from '../pace.ts'
import type { FileEntry } from '../storage/types.ts'
import { storedSource } from './byte-source.ts'
import { type Datum, readDatum } from './datum.ts'
import { openLmdb } from './lmdb.ts'
import { splitFiles } from './split-files.ts'
import type { Field, Format, IndexContext, SplitIndex, Value } from './types.ts'

/** The number of samples, from all over a database, that show how its samples are stored. */
const PROBES = 16
/** Finding the classes of a database larger than this takes long enough to mention the alternative. */
const LARGE_BYTES = 2 ** 32

/** The position and the length of each Datum in the file. */
interface LmdbDetails {
  offsets: Float64Array
  lengths: Uint32Array
}

const isDatabase = (file: FileEntry): boolean => path.posix.basename(file.name) === 'data.mdb'

/** LMDB databases of Caffe's Datum messages, with bytes, floats or encoded images. */
export const lmdbFormat: Format<LmdbDetails> = {
  name: 'lmdb',
  recognizes: ({ kind, files }) => files.some(file => isDatabase(file) || (kind === 'file' && /\.l?mdb$/.test(file.name))),

  async index(listing, context) {
    const files = listing.kind === 'file' ? listing.files : listing.files.filter(isDatabase)
    if (files.length === 0) throw new NotFoundError(`'${listing.displayName}' has no data.mdb; it is not an LMDB database`)
    const splits = splitFiles({ ...listing, files }, () => true, context)
    const indexSplit = async ([file, other]: FileEntry[]): Promise<SplitIndex<LmdbDetails>> => {
      if (other === undefined) return await indexDatabase(file!, context)
      throw new InvalidParametersError(
        `'${listing.displayName}' has both ${file!.displayName} and ${other.displayName}; name one database with --data and one with --test-data`
      )
    }
    const train = await indexSplit(splits.train)
    if (train.files[0]!.size > LARGE_BYTES && !context.options.has('classes'))
      context.note('the whole database is read to find its number of classes; --data-option classes=N avoids that')
    return { train, ...(splits.test && { test: await indexSplit(splits.test) }) }
  },

  open({ files, fields: [input], details: { offsets, lengths } }, storage) {
    const file = files[0]!
    const describe = (id: number) => `${file.displayName}, sample ${id}`
    // The image encoding accepts both files and arrays, so a database may mix them.
    const toValue = ({ data, shape, encoded }: Datum): Value => (encoded ? (data as Uint8Array) : { data, shape })
    return {
      describe,
      async read(ids, fields, signal) {
        const read = async (id: number) => readDatum(await storage.read(file, offsets[id]!, lengths[id]!, { signal }), describe(id))
        const datums = await Promise.all(Array.from(ids, read))
        // The classic preset decodes a file to the number of channels that its Datum declares.
        const declared = fields.includes('channels') && { channels: datums.map(datum => datum.shape[0]!) }
        return { [input!.name]: datums.map(toValue), label: Int32Array.from(datums, datum => datum.label), ...declared }
      }
    }
  }
}

export async function indexDatabase(file: FileEntry, { storage, signal, onProgress }: IndexContext): Promise<SplitIndex<LmdbDetails>> {
  const source = storedSource(storage, file, signal)
  const { entries: count, locations } = await openLmdb(source)
  const details = { offsets: new Float64Array(count), lengths: new Uint32Array(count) }
  const pace = createPace(`reading ${file.displayName}`, signal)
  let id = 0
  for await (const { at, length } of locations()) {
    details.offsets[id] = at
    details.lengths[id++] = length
    if (!pace.due()) continue
    onProgress?.(id, count)
    await pace.rest()
  }
  const probed = Array.from({ length: Math.min(PROBES, count) }, (_, i) => Math.floor((i * count) / Math.min(PROBES, count)))
  const read = async (i: number) =>
    readDatum(await source.read(details.offsets[i]!, details.lengths[i]!), `${file.displayName}, sample ${i}`)
  const input = inputField(await Promise.all(probed.map(read)), file)
  return {
    count,
    fields: [input, { name: 'label', type: 'number', elements: 'integer', role: 'label', classes: {} }],
    files: [file],
    details
  }
}

/** Bytes are pixels in Caffe's channel order. Floats are passed to the model as they are. */
function inputField(datums: Datum[], file: FileEntry): Field {
  const floats = datums.filter(({ data }) => data instanceof Float32Array).length
  if (floats > 0 && floats < datums.length) throw new MalformedError(`${file.displayName}: mixes samples of floats with images`)
  const common = { name: 'data', role: 'input' } as const
  if (datums.some(({ encoded }) => encoded)) return { ...common, type: 'image', pixels: 'chw', bgr: true }
  const shape = datums[0]!.shape.map((size, axis) => (datums.every(datum => datum.shape[axis] === size) ? size : -1))
  if (floats > 0) return { ...common, type: 'array', elements: 'float', shape }
  return { ...common, type: 'array', elements: 'uint8', shape, pixels: 'chw', bgr: true }
}
