// Makes every JavaScript string survive CBOR. UTF-8 cannot hold half of a surrogate pair, so such a string is written as WTF-8.
import { Token, Tokenizer, Type } from 'cborg'
import { decodeSurrogates, encodeSurrogates } from '../common/protobuf/index.ts'

const OPTIONS = { allowIndefinite: true, allowUndefined: true, allowBigInt: true }

/** A type encoder for cborg. It returns null for a well-formed string, which selects the default encoder. */
export function encodeString(text: string): Token | null {
  return text.isWellFormed() ? null : Object.assign(new Token(Type.string, text), { encodedBytes: encodeSurrogates(text) })
}

/** Reads CBOR as cborg does, but keeps unpaired surrogates and a leading byte order mark, which cborg's `TextDecoder` loses. */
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
    if (hasMark || token.value.includes('\ufffd')) token.value = decodeSurrogates(data.subarray(text, this.pos()))
    return token
  }
}
