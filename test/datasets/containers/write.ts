// Writes small tar archives, TFRecord files and SequenceFiles for the tests and the fuzzer.
import { deflateSync, gzipSync } from 'node:zlib'
import { BinaryWriter, WireType } from '@bufbuild/protobuf/wire'
import { maskedChecksum } from '../../../datasets/formats/tfrecord.ts'

export type Member = [path: string, content: string | Uint8Array, type?: string]

function tarEntry(name: Buffer, content: Buffer, type: string): Buffer {
  const header = Buffer.alloc(512)
  name.copy(header, 0, 0, 100)
  header.write(content.length.toString(8).padStart(11, '0'), 124)
  header.write(`        ${type}`, 148)
  header.write('ustar\x0000', 257)
  const sum = header.reduce((total, byte) => total + byte, 0)
  header.write(`${sum.toString(8).padStart(6, '0')}\0`, 148)
  return Buffer.concat([header, content, Buffer.alloc(-content.length & 511)])
}

/** @param longNames - how a name of more than 100 bytes is stored */
export function tar(members: Member[], longNames: 'gnu' | 'pax' = 'pax'): Buffer {
  const entries = members.flatMap(([path, content, type = '0']) => {
    const name = Buffer.from(path)
    const entry = tarEntry(name, Buffer.from(content), type)
    if (name.length <= 100) return [entry]
    const extension = longNames === 'gnu' ? `${path}\0` : `${name.length + 10} path=${path}\n`
    return [tarEntry(Buffer.from('long'), Buffer.from(extension), longNames === 'gnu' ? 'L' : 'x'), entry]
  })
  return Buffer.concat([...entries, Buffer.alloc(1024)])
}

function field(number: number, ...parts: Uint8Array[]): Uint8Array {
  return new BinaryWriter().tag(number, WireType.LengthDelimited).bytes(Buffer.concat(parts)).finish()
}

/** Encodes a tf.Example. Plain numbers are 64-bit integers. */
export function example(features: Record<string, string | Uint8Array | Float32Array | number[]>): Uint8Array {
  const entries = Object.entries(features).map(([name, value]) => {
    let feature: Uint8Array
    if (value instanceof Float32Array) feature = field(2, field(1, new Uint8Array(value.buffer)))
    else if (Array.isArray(value)) feature = field(3, field(1, ...value.map(item => new BinaryWriter().int64(item).finish())))
    else feature = field(1, field(1, Buffer.from(value)))
    return field(1, field(1, Buffer.from(name)), field(2, feature))
  })
  return field(1, ...entries)
}

export function tfrecord(records: Uint8Array[]): Buffer {
  const checked = (bytes: Uint8Array) => [bytes, new Uint8Array(Uint32Array.of(maskedChecksum(bytes)).buffer)]
  return Buffer.concat(records.flatMap(data => [...checked(new Uint8Array(Uint32Array.of(data.length, 0).buffer)), ...checked(data)]))
}

export function datum(shape: number[], pixels: Uint8Array, label: number): Uint8Array {
  const writer = new BinaryWriter()
  for (const [axis, size] of shape.entries()) writer.tag(axis + 1, WireType.Varint).int32(size)
  return writer.raw(field(4, pixels)).tag(5, WireType.Varint).int32(label).finish()
}

export function int(value: number): Buffer {
  const bytes = Buffer.alloc(4)
  bytes.writeInt32BE(value)
  return bytes
}

const varint = (value: number) => (value < 128 ? Buffer.of(value) : Buffer.concat([Buffer.of(0x8c), int(value)]))
const sized = (bytes: Uint8Array) => Buffer.concat([varint(bytes.length), bytes])
export const text = (value: string) => sized(Buffer.from(value))
export const bytesWritable = (bytes: Uint8Array) => Buffer.concat([int(bytes.length), bytes])

/** Frames the bytes as Hadoop does, in chunks that each consist of one literal. */
function framed(bytes: Buffer, literalHeader: (length: number) => number[]): Buffer {
  const chunks: Buffer[] = [int(bytes.length)]
  for (let at = 0; at < bytes.length; at += 50) {
    const literal = bytes.subarray(at, at + 50)
    chunks.push(bytesWritable(Buffer.concat([Buffer.from(literalHeader(literal.length)), literal])))
  }
  return Buffer.concat(chunks)
}

export const CODECS = {
  DefaultCodec: (bytes: Buffer) => deflateSync(bytes),
  GzipCodec: (bytes: Buffer) => gzipSync(bytes),
  SnappyCodec: (bytes: Buffer) => framed(bytes, length => [length, (length - 1) << 2]),
  Lz4Codec: (bytes: Buffer) => framed(bytes, length => (length < 15 ? [length << 4] : [0xf0, length - 15]))
}

export interface SequenceOptions {
  codec?: keyof typeof CODECS | undefined
  /** The number of records in a block. Without it, each record is compressed separately. */
  block?: number | undefined
}

/** @param records - each serialized key, with the content of its BytesWritable value */
export function sequenceFile(keyClass: string, records: [Buffer, Uint8Array][], { codec, block }: SequenceOptions = {}): Buffer {
  const sync = Buffer.from('0123456789abcdef')
  const compress = codec ? CODECS[codec] : (bytes: Buffer) => bytes
  const size = codec && block
  const parts: Buffer[] = [Buffer.from('SEQ\x06'), ...[keyClass, 'BytesWritable'].map(name => text(`org.apache.hadoop.io.${name}`))]
  parts.push(Buffer.of(codec ? 1 : 0, size ? 1 : 0), ...(codec ? [text(`org.apache.hadoop.io.compress.${codec}`)] : []))
  parts.push(int(1), text('writer'), text('test'), sync)
  for (let i = 0; i < records.length; i += size ?? 1) {
    const group = records.slice(i, i + (size ?? 1))
    const [keys, values] = [group.map(([key]) => key), group.map(([, value]) => bytesWritable(value))]
    if (size || i % 3 === 2) parts.push(int(-1), sync)
    if (size) {
      const columns = [keys, values].flatMap(list => [list.map(bytes => varint(bytes.length)), list])
      parts.push(varint(group.length), ...columns.map(column => sized(compress(Buffer.concat(column)))))
    } else {
      const value = compress(values[0])
      parts.push(int(keys[0].length + value.length), int(keys[0].length), keys[0], value)
    }
  }
  return Buffer.concat(parts)
}

/** Serializes CaffeOnSpark's key, a Scala tuple of two strings, as Java does. */
export function javaPair(id: string, label: string): Buffer {
  const utf = (value: string) => Buffer.concat([int(Buffer.byteLength(value)).subarray(2), Buffer.from(value)])
  const hex = (digits: string) => Buffer.from(digits, 'hex')
  const fields = [hex('0200024c'), utf('_1'), hex('74'), utf('Ljava/lang/Object;'), hex('4c'), utf('_2'), hex('71007e00017870')]
  const values = [id, label].flatMap(value => [hex('74'), utf(value)])
  return bytesWritable(Buffer.concat([hex('aced00057372'), utf('scala.Tuple2'), Buffer.alloc(8), ...fields, ...values]))
}
