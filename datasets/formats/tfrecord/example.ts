// Parses tf.Example. The messages are in https://github.com/tensorflow/tensorflow/blob/master/tensorflow/core/example/feature.proto.
import { BinaryReader, WireType } from '@bufbuild/protobuf/wire'
import { MalformedError } from '../../../common/index.ts'
import { asBuffer } from '../../bytes.ts'
import { narrowed } from '../containers/values.ts'
import type { NumberArray } from '../types.ts'

/** A feature is a list of byte strings or of numbers. */
export type Feature = Uint8Array[] | NumberArray

const [BYTES_LIST, FLOAT_LIST, INT64_LIST] = [1, 2, 3]

/** @throws MalformedError if the bytes are not a tf.Example */
export function readExample(bytes: Uint8Array): Map<string, Feature> {
  const features = new Map<string, Feature>()
  let hasSequences = false
  try {
    for (const [field, message] of submessages(bytes)) {
      hasSequences ||= field === 2
      if (field !== 1) continue
      for (const [, entry] of submessages(message)) {
        const parts = new Map(submessages(entry))
        const [kind, list] = submessages(parts.get(2) ?? new Uint8Array(0)).at(-1) ?? []
        if (list !== undefined) features.set(asBuffer(parts.get(1) ?? new Uint8Array(0)).toString(), readList(kind!, list))
      }
    }
  } catch (cause) {
    throw new MalformedError('the record is not a tf.Example', { cause })
  }
  if (hasSequences) throw new MalformedError('the record is a tf.SequenceExample, but only tf.Example is supported')
  return features
}

/** Splits a message in which every field has a length. */
function submessages(bytes: Uint8Array): [number, Uint8Array][] {
  const fields: [number, Uint8Array][] = []
  for (const reader = new BinaryReader(bytes); reader.pos < reader.len;) {
    const [field, wire] = reader.tag()
    if (wire !== WireType.LengthDelimited) throw new Error(`field ${field} has the wire type ${wire}`)
    fields.push([field, reader.bytes()])
  }
  return fields
}

function readList(kind: number, bytes: Uint8Array): Feature {
  if (kind === BYTES_LIST) return submessages(bytes).map(([, value]) => value)
  if (kind !== FLOAT_LIST && kind !== INT64_LIST) throw new Error(`a feature has the kind ${kind}`)
  const values: number[] = []
  const next = (reader: BinaryReader) => (kind === FLOAT_LIST ? reader.float() : Number(reader.int64()))
  for (const reader = new BinaryReader(bytes); reader.pos < reader.len;) {
    const [, wire] = reader.tag()
    if (wire === (kind === FLOAT_LIST ? WireType.Bit32 : WireType.Varint)) {
      values.push(next(reader))
      continue
    }
    if (wire !== WireType.LengthDelimited) throw new Error(`a list has the wire type ${wire}`)
    const packed = reader.bytes()
    // Writers pack a whole list into one field, and floats then need no decoding.
    if (kind === FLOAT_LIST && values.length === 0 && reader.pos === reader.len) return new Float32Array(new Uint8Array(packed).buffer)
    for (const inner = new BinaryReader(packed); inner.pos < inner.len;) values.push(next(inner))
  }
  return kind === FLOAT_LIST ? Float32Array.from(values) : narrowed(values)
}
