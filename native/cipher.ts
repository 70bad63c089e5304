import { createCipheriv, createDecipheriv } from 'node:crypto'
import { InvalidParametersError } from '../common/index.ts'
import { coreClass } from './addon.ts'

export const CIPHER_KEY_BYTES = 32
const TAG_BYTES = 16
/** The overhead of a message: a length prefix, as in libp2p's Noise, and the authentication tag after the ciphertext. */
export const SEALING_BYTES = 2 + TAG_BYTES
/** The longest plaintext of one message. The Noise protocol framework limits messages to 65,535 bytes. */
export const MAX_TEXT_BYTES = 65_535 - TAG_BYTES
/** The number of messages per key. That is at most 275 GB, which is below TLS 1.3's limit for AES-GCM (RFC 8446, section 5.5). */
export const REKEY_MESSAGES = 2 ** 22
/** The nonce that derives the next key. Noise reserves 2⁶⁴ − 1 for this, but a JavaScript number cannot hold that. */
const REKEY_NONCE = Number.MAX_SAFE_INTEGER

/**
 * Encrypts one direction of a connection, as the Noise protocol framework does after its handshake (revision 34, section 5.1). It uses
 * AES-256-GCM with a message counter as the nonce, and replaces the key periodically. Messages authenticate only in their original order,
 * so none can be dropped, replayed or reordered.
 */
export interface Cipher {
  /**
   * Encrypts `text` into `into` at offset `at`, split into messages of the maximum length. An empty text becomes one empty message.
   *
   * @returns the offset after the last message, which is `at` plus {@link sealedBytes}
   */
  seal(text: Uint8Array, into: Uint8Array, at: number): number
  /**
   * Decrypts the messages that fill `data` from `from` to `to`, and writes the concatenated plaintext to `into` at offset `at`. A single
   * message may be decrypted in place, over its own ciphertext.
   *
   * @returns whether all messages were authenticated. If not, the output must be discarded.
   */
  open(data: Uint8Array, from: number, to: number, into: Uint8Array, at: number): boolean
}

/** The addon's cipher. It exists if this build of Node.js exposes its OpenSSL to addons. */
const NativeCipher = coreClass<new (key: Uint8Array, rekey: number) => Cipher>('Cipher')

/** Returns the encrypted size of a plaintext of `bytes`. */
export function sealedBytes(bytes: number): number {
  return bytes + Math.max(1, Math.ceil(bytes / MAX_TEXT_BYTES)) * SEALING_BYTES
}

/**
 * Creates a cipher on Node.js's OpenSSL. It uses the addon if possible, which works directly on the caller's memory, or else `node:crypto`.
 *
 * @param rekey - the number of messages after which the key is replaced
 */
export function createCipher(key: Uint8Array, rekey = REKEY_MESSAGES): Cipher {
  if (key.length !== CIPHER_KEY_BYTES) throw new InvalidParametersError(`a key must have ${CIPHER_KEY_BYTES} bytes, not ${key.length}`)
  return new (NativeCipher ?? NodeCipher)(key, rekey)
}

/** The fallback cipher. It uses `node:crypto`, which allocates memory for every message. */
export class NodeCipher implements Cipher {
  #key: Uint8Array
  #n = 0
  readonly #rekey: number

  constructor(key: Uint8Array, rekey = REKEY_MESSAGES) {
    this.#key = Uint8Array.from(key)
    this.#rekey = rekey
  }

  seal(text: Uint8Array, into: Uint8Array, at: number): number {
    const end = at + sealedBytes(text.length)
    if (end > into.length) throw new RangeError('no room for the messages')
    for (let start = 0, to = at; to < end; start += MAX_TEXT_BYTES) {
      const part = text.subarray(start, start + MAX_TEXT_BYTES)
      const length = part.length + TAG_BYTES
      into[to] = length >>> 8
      into[to + 1] = length
      const cipher = createCipheriv('aes-256-gcm', this.#nextKey(), nonceOf(this.#n++))
      into.set(cipher.update(part), to + 2)
      cipher.final()
      to += 2 + length
      into.set(cipher.getAuthTag(), to - TAG_BYTES)
    }
    return end
  }

  open(data: Uint8Array, from: number, to: number, into: Uint8Array, at: number): boolean {
    if (from > to || to > data.length) throw new RangeError('no messages in the given range')
    let start = from
    let textAt = at
    while (start < to) {
      const end = start + 2 + ((data[start]! << 8) | data[start + 1]!)
      if (end < start + SEALING_BYTES || end > to) return false
      if (textAt + end - start - SEALING_BYTES > into.length) throw new RangeError('no room for the plaintext')
      const decipher = createDecipheriv('aes-256-gcm', this.#nextKey(), nonceOf(this.#n++), { authTagLength: TAG_BYTES })
      decipher.setAuthTag(data.subarray(end - TAG_BYTES, end))
      const text = decipher.update(data.subarray(start + 2, end - TAG_BYTES))
      try {
        decipher.final()
      } catch {
        return false
      }
      into.set(text, textAt)
      textAt += text.length
      start = end
    }
    return true
  }

  /** Returns the key for message `#n`, and replaces the key first if that is due. */
  #nextKey(): Uint8Array {
    if (this.#n > 0 && this.#n % this.#rekey === 0) {
      this.#key = createCipheriv('aes-256-gcm', this.#key, nonceOf(REKEY_NONCE)).update(new Uint8Array(CIPHER_KEY_BYTES))
    }
    return this.#key
  }
}

/** Returns four zero bytes followed by `n` as a big-endian 64-bit integer. */
function nonceOf(n: number): Uint8Array {
  const nonce = Buffer.alloc(12)
  nonce.writeBigUInt64BE(BigInt(n), 4)
  return nonce
}
