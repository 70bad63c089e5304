/** The format of a job's parts. A part is a sequence of frames, and a frame is a 32-bit length and a batch of results in CBOR. */
import { decode, encode } from 'cborg'
import { MalformedError } from '../../../common/index.ts'
import type { ResultBatch, ResultColumn } from '../types.ts'

const LENGTH_BYTES = 4
const ARRAYS = { Float32Array, Float64Array, Int32Array }

type StoredColumn = Omit<ResultColumn, 'values'> & { values: ResultColumn['values'] | Uint8Array; array?: keyof typeof ARRAYS }

export function encodeFrame(batch: ResultBatch): Uint8Array[] {
  const columns = batch.columns.map(({ values, ...column }) =>
    Array.isArray(values)
      ? { ...column, values }
      : { ...column, array: values.constructor.name, values: new Uint8Array(values.buffer, values.byteOffset, values.byteLength) }
  )
  const body = encode({ ...batch, columns })
  const length = Buffer.alloc(LENGTH_BYTES)
  length.writeUInt32LE(body.length)
  return [length, body]
}

/** @throws MalformedError if the content ends within a frame */
export async function* decodeFrames(content: AsyncIterable<Uint8Array>): AsyncGenerator<ResultBatch> {
  let chunks: Uint8Array[] = []
  let available = 0
  /** The length of the next frame's body, once its first bytes have been read. */
  let length: number | undefined
  for await (const chunk of content) {
    chunks.push(chunk)
    available += chunk.length
    if (available < (length ?? LENGTH_BYTES)) continue
    let bytes = Buffer.concat(chunks)
    for (let needed = length ?? LENGTH_BYTES; bytes.length >= needed; needed = length ?? LENGTH_BYTES) {
      if (length !== undefined) yield decodeBatch(bytes.subarray(0, needed))
      length = length === undefined ? bytes.readUInt32LE() : undefined
      bytes = bytes.subarray(needed)
    }
    chunks = [bytes]
    available = bytes.length
  }
  if (available > 0 || length !== undefined) throw new MalformedError("a part of the job's results is truncated")
}

function decodeBatch(body: Uint8Array): ResultBatch {
  const batch = decode(body) as Omit<ResultBatch, 'columns'> & { columns: StoredColumn[] }
  // The bytes are copied, because a typed array must be aligned.
  const columns = batch.columns.map(({ array, values, ...column }) => ({
    ...column,
    values: values instanceof Uint8Array ? new ARRAYS[array!](new Uint8Array(values).buffer) : values
  }))
  return { ...batch, columns }
}
