import { BinaryReader, WireType } from '@bufbuild/protobuf/wire'
import { MalformedError } from '../../common/index.ts'
import { sampleSize } from '../splits.ts'

/** A sample as Caffe stores it in a database. */
export interface Datum {
  /** `[channels, height, width]`. A dimension is 0 if an encoded image does not specify it. */
  shape: number[]
  /** The values in CHW order, or the file contents of an encoded image. */
  data: Uint8Array | Float32Array
  /** Whether the image is compressed, as written by `convert_imageset --encoded`. */
  encoded: boolean
  label: number
}

/**
 * Parses Caffe's Datum message. Its field numbers are: channels 1, height 2, width 3, data 4, label 5, float_data 6, encoded 7. Like Caffe,
 * it uses `float_data` only if `data` is empty.
 *
 * @param where - the name of the sample in error messages
 * @throws MalformedError if the bytes are not a Datum
 */
export function readDatum(bytes: Uint8Array, where: string): Datum {
  const datum: Datum = { shape: [0, 0, 0], data: new Uint8Array(0), label: 0, encoded: false }
  const floats: number[] = []
  try {
    const reader = new BinaryReader(bytes)
    while (reader.pos < reader.len) {
      const [field, wire] = reader.tag()
      if (field >= 1 && field <= 3) datum.shape[field - 1] = reader.int32()
      else if (field === 4) datum.data = reader.bytes()
      else if (field === 5) datum.label = reader.int32()
      else if (field === 7) datum.encoded = reader.int32() !== 0
      else if (field !== 6) reader.skip(wire, field)
      else if (wire === WireType.Bit32) floats.push(reader.float())
      else for (const packed = new BinaryReader(reader.bytes()); packed.pos < packed.len;) floats.push(packed.float())
    }
  } catch (cause) {
    throw new MalformedError(`${where} is truncated or not a Caffe Datum`, { cause })
  }
  if (datum.encoded) return datum
  if (datum.data.length === 0 && floats.length > 0) datum.data = Float32Array.from(floats)
  const { shape, data } = datum
  if (data.length > 0 && shape.every(size => size > 0) && data.length === sampleSize(shape)) return datum
  const unit = data instanceof Uint8Array ? 'bytes' : 'floats'
  throw new MalformedError(`${where} has ${data.length} ${unit}, which does not match its shape ${shape.join('×')}`)
}
