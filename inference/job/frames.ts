/** The format of a job's parts. A part is a sequence of frames, and a frame is a 32-bit length and a batch of results in CBOR. */
import { decode, encode } from 'cborg'
import { Uint8ArrayList } from 'uint8arraylist'
import { MalformedError } from '../../common/index.ts'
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
  const pending = new Uint8ArrayList()
  for await (const chunk of content) {
    pending.append(chunk)
    while (pending.length >= LENGTH_BYTES) {
      const end = LENGTH_BYTES + pending.getUint32(0, true)
      if (pending.length < end) break
      yield decodeBatch(pending.subarray(LENGTH_BYTES, end))
      pending.consume(end)
    }
  }
  if (pending.length > 0) throw new MalformedError("a part of the job's results is truncated")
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
