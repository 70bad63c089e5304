import { type Token, Tokenizer, Type } from 'cborg'

const OPTIONS = { allowIndefinite: true, allowUndefined: true, allowBigInt: true }

/** Reads CBOR as cborg does, but keeps a byte order mark at the start of a string, which cborg's `TextDecoder` drops. */
export class ValueTokenizer extends Tokenizer {
  constructor(bytes: Uint8Array) {
    // Byte strings are copied with `slice`, which does not copy a Buffer.
    super(Buffer.isBuffer(bytes) ? new Uint8Array(bytes.buffer, bytes.byteOffset, bytes.length) : bytes, OPTIONS)
  }

  override next(): Token {
    const start = this.pos()
    const token = super.next()
    if (token.type !== Type.string) return token
    const { data } = this
    const minor = data[start]! & 31
    const text = start + 1 + (minor < 24 ? 0 : 2 ** (minor - 24))
    const hasMark = data[text] === 0xef && data[text + 1] === 0xbb && data[text + 2] === 0xbf && text + 3 <= this.pos()
    if (hasMark) token.value = Buffer.from(data.subarray(text, this.pos())).toString()
    return token
  }
}
