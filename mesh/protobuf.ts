import { type DecodeOptions, decodeMessage, encodeMessage, message, type Reader, type Writer } from 'protons-runtime'
import type { Uint8ArrayList } from 'uint8arraylist'

/** The codec of one Protocol Buffers message. */
export interface ProtobufMessage<T> {
  encode(value: Partial<T>): Uint8Array<ArrayBuffer>
  /** @throws if the bytes are malformed, or a repeated field exceeds its limit in `options` */
  decode(bytes: Uint8Array | Uint8ArrayList, options?: DecodeOptions<T>): T
  /** Writes the message, with its length, as a field of another message. */
  write(value: Partial<T>, writer: Writer): void
  /** Reads the message as a field of `length` bytes of another message. */
  read(reader: Reader, length: number, options?: DecodeOptions<T>): T
}

/** Builds a message's codec from the functions that scripts/protons.ts generates for its fields. */
export function protobufMessage<T>(
  writeFields: (value: Partial<T>, writer: Writer) => void,
  readFields: (reader: Reader, end: number, options: DecodeOptions<T>) => T
): ProtobufMessage<T> {
  const read = (reader: Reader, length?: number, options: DecodeOptions<T> = {}) =>
    readFields(reader, length === undefined ? reader.len : reader.pos + length, options)
  // The last argument is a streaming decoder, which nothing uses.
  const codec = message<T, Partial<T>>(writeFields, read, function* () {})
  return {
    encode: value => encodeMessage(value, codec),
    decode: (bytes, options) => decodeMessage(bytes, codec, options),
    write(value, writer) {
      writer.fork()
      writeFields(value, writer)
      writer.ldelim()
    },
    read
  }
}
