import sharp from 'sharp'
import { imageEncoding } from '../../datasets/encodings/image.ts'
import type { Field, Value } from '../../datasets/formats/types.ts'
import { UriOptions } from '../../datasets/options.ts'
import { createStorage } from '../../datasets/storage/index.ts'
import type { TrainingPass } from '../../datasets/types.ts'

/** Starts an image whose byte i, in row-major order with interleaved channels, is `value(i)`. */
export function drawImage(height: number, width: number, channels: 1 | 2 | 3 | 4, value: (i: number) => number): ReturnType<typeof sharp> {
  const data = Uint8Array.from({ length: height * width * channels }, (_, i) => value(i))
  return sharp(data, { raw: { height, width, channels } }).toColourspace(channels < 3 ? 'b-w' : 'srgb')
}

/** Plans the image encoding for some values, as opening a dataset with the options `query` would. */
export async function planEncoding(values: Value[], query = '', field: Field = { name: 'image', type: 'image' }) {
  const notes: string[] = []
  const options = new UriOptions(new URLSearchParams(query), `d?${query}`)
  const ids = Uint32Array.from(values.keys())
  const columns = { [field.name]: values }
  const records = {
    count: values.length,
    fields: [field],
    sample: async () => ({ ids, columns }),
    describe: (id: number) => `record ${id}`
  }
  const context = { storage: createStorage(), options, note: (text: string) => notes.push(text), bad() {} }
  const planned = await imageEncoding.plan([field], records, context)
  options.checkAllRead()
  const settings: typeof planned = JSON.parse(JSON.stringify(planned))
  const encoder = await imageEncoding.create(settings)
  const encode = async (training?: TrainingPass, chosen: ArrayLike<number> = ids) => {
    const { tensors, bad } = await encoder.encode({ [field.name]: Array.from(chosen, id => values[id % values.length]!) }, chosen, training)
    return { ...tensors[0]!, bad }
  }
  return { settings, notes, encode, check: () => encoder.check!(columns, values.length) }
}

/** Builds a BMP file. `table` is its palette or its bit masks. */
export function bmp(
  header: { width: number; height: number; bits: number; compression?: number },
  table: number[],
  rows: number[]
): Buffer {
  const start = Buffer.alloc(54)
  start.write('BM')
  start.writeUInt32LE(54 + table.length, 10)
  start.writeUInt32LE(40, 14)
  start.writeInt32LE(header.width, 18)
  start.writeInt32LE(header.height, 22)
  start.writeUInt16LE(header.bits, 28)
  start.writeUInt32LE(header.compression ?? 0, 30)
  return Buffer.concat([start, Buffer.from(table), Buffer.from(rows)])
}

/** Builds an uncompressed TIFF file with one row of float32 values. */
export function floatTiff(values: number[], channels: 1 | 3): Buffer {
  const data = Buffer.from(Float32Array.from(values).buffer)
  const [width, photometric] = [values.length / channels, channels === 1 ? 1 : 2]
  const tags = Object.entries({ 256: width, 257: 1, 258: 32, 259: 1, 262: photometric, 273: 8, 277: channels, 279: data.length, 339: 3 })
  const directory = Uint16Array.from([tags.length, ...tags.flatMap(([tag, value]) => [Number(tag), 3, 1, 0, value, 0]), 0, 0])
  return Buffer.concat([Buffer.of(0x49, 0x49, 42, 0, 8 + data.length, 0, 0, 0), data, Buffer.from(directory.buffer)])
}

/** Builds a batch of CIFAR-10 with the instructions that Python 2 uses for a dictionary of a NumPy array and a list. */
export function pickledBatch(pixels: Uint8Array, labels: number[]): Buffer {
  const text = (value: string) => `U${String.fromCharCode(value.length)}${value}`
  const int32 = (value: number) => Buffer.from(Int32Array.of(value).buffer).toString('latin1')
  const type = `cnumpy\ndtype\n${text('u1')}K\x00K\x01\x87R(K\x03${text('|')}NNNJ${int32(-1)}J${int32(-1)}K\x00tb`
  const shape = `J${int32(labels.length)}J${int32(pixels.length / labels.length)}\x86`
  const state = `(K\x01${shape}${type}\x89T${int32(pixels.length)}${Buffer.from(pixels).toString('latin1')}t`
  const array = `cnumpy.core.multiarray\n_reconstruct\nq\x02cnumpy\nndarray\nK\x00\x85${text('b')}\x87R${state}b`
  const list = `](${labels.map(label => `K${String.fromCharCode(label)}`).join('')}e`
  return Buffer.from(`\x80\x02}q\x01(${text('data')}${array}${text('labels')}${list}u.`, 'latin1')
}
