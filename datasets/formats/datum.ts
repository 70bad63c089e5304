import { BinaryReader } from '@bufbuild/protobuf/wire'
import { MalformedError } from '../../common/index.ts'

/** A sample as Caffe stores it in a database. */
export interface Datum {
  /** `[channels, height, width]`. A dimension is 0 if an encoded image does not specify it. */
  shape: number[]
  /** The pixels in CHW order, or the file contents of an encoded image. */
  data: Uint8Array
  /** Whether the image is compressed, as written by `convert_imageset --encoded`. */
  encoded: boolean
  label: number
}

/**
 * Parses Caffe's Datum message. Its field numbers are: channels 1, height 2, width 3, data 4, label 5, float_data 6, encoded 7.
 *
 * @param where - the name of the sample in error messages
 * @throws MalformedError if the bytes are not a Datum, or if it contains float data
 */
export function readDatum(bytes: Uint8Array, where: string): Datum {
  const fail = (why: string): never => {
    throw new MalformedError(`${where} ${why}`)
  }
  const shape = [0, 0, 0]
  const found: { data: Uint8Array; label: number; encoded: number; floats: boolean } = {
    data: new Uint8Array(0),
    label: 0,
    encoded: 0,
    floats: false
  }
  try {
    const reader = new BinaryReader(bytes)
    while (reader.pos < reader.len) {
      const [field, wire] = reader.tag()
      if (field >= 1 && field <= 3) shape[field - 1] = reader.int32()
      else if (field === 4) found.data = reader.bytes()
      else if (field === 5) found.label = reader.int32()
      else if (field === 7) found.encoded = reader.int32()
      else {
        found.floats ||= field === 6
        reader.skip(wire, field)
      }
    }
  } catch {
    fail('is truncated or not a Caffe Datum')
  }
  const { data, label, encoded, floats } = found
  if (floats) fail('contains float data; only byte data is supported')
  if (encoded !== 0) return { shape, data, label, encoded: true }
  const size = shape.reduce((a, b) => a * b, 1)
  if (size === 0 || shape.some(n => n < 0) || data.length !== size)
    fail(`has ${data.length} bytes, which does not match its shape ${shape.join('×')}`)
  return { shape, data, label, encoded: false }
}
