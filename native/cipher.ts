import { createCipheriv, createDecipheriv } from 'node:crypto'
import { InvalidParametersError } from '../common/index.ts'
import { coreModule } from './addon.ts'

export const CIPHER_KEY_BYTES = 32
const TAG_BYTES = 16
/** Before each message its length, as libp2p's Noise has it; behind its text the proof that it is genuine. */
export const SEALING_BYTES = 2 + TAG_BYTES
/** Text of the longest message of the Noise protocol framework, whose messages have at most 65,535 bytes. */
export const MAX_TEXT_BYTES = 65_535 - TAG_BYTES
/** Messages under one key: at their longest 275 GB, less than TLS 1.3 allows AES-GCM (RFC 8446, section 5.5). */
export const REKEY_MESSAGES = 2 ** 22
/** The nonce with which a key encrypts the next one: Noise reserves 2⁶⁴ − 1; a float counts to this one. */
const REKEY_NONCE = Number.MAX_SAFE_INTEGER

/**
 * One direction of a connection as the Noise protocol framework has it after its handshake (revision 34, section 5.1): AES-256-GCM with a counter that is the nonce of the
 * next message, and a key that is replaced now and then. Messages are genuine only in their order, so that none can be left out, repeated or exchanged.
 */
export interface Cipher {
  /**
   * Write `text` to `into` from `at` on, as messages that are as long as they can be; an empty one becomes an empty message.
   *
   * @returns where the next one may begin: {@link sealedBytes} further on
   */
  seal(text: Uint8Array, into: Uint8Array, at: number): number
  /**
   * Decrypt the messages that fill `data` from `from` to `to`, and write their texts to `into` from `at` on, one behind the other. A single one may be decrypted in place:
   * to where its own text lies.
   *
   * @returns whether they are the next ones of who has the key; if not, what was written is worth nothing
   */
  open(data: Uint8Array, from: number, to: number, into: Uint8Array, at: number): boolean
}

/** Bytes of the messages that hold a text of `bytes`. */
export function sealedBytes(bytes: number): number {
  return bytes + Math.max(1, Math.ceil(bytes / MAX_TEXT_BYTES)) * SEALING_BYTES
}

/**
 * A cipher by OpenSSL as this Node has it: through the addon from and to memory of the caller where it can be, else through `node:crypto`.
 *
 * @param rekey - messages after which the key is replaced
 */
export function createCipher(key: Uint8Array, rekey = REKEY_MESSAGES): Cipher {
  if (key.length !== CIPHER_KEY_BYTES) throw new InvalidParametersError(`a key has ${CIPHER_KEY_BYTES} bytes, not ${key.length}`)
  return coreModule?.Cipher ? new coreModule.Cipher(key, rekey) : new NodeCipher(key, rekey)
}

/** The same by `node:crypto`, which gives new memory for every text. */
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
    if (from > to || to > data.length) throw new RangeError('no messages there')
    let start = from
    let textAt = at
    while (start < to) {
      const end = start + 2 + ((data[start]! << 8) | data[start + 1]!)
      if (end < start + SEALING_BYTES || end > to) return false
      if (textAt + end - start - SEALING_BYTES > into.length) throw new RangeError('no room for the text')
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

  /** The key of message `#n`. */
  #nextKey(): Uint8Array {
    if (this.#n > 0 && this.#n % this.#rekey === 0) {
      this.#key = createCipheriv('aes-256-gcm', this.#key, nonceOf(REKEY_NONCE)).update(new Uint8Array(CIPHER_KEY_BYTES))
    }
    return this.#key
  }
}

/** Four zero bytes, then n. */
function nonceOf(n: number): Uint8Array {
  const nonce = Buffer.alloc(12)
  nonce.writeBigUInt64BE(BigInt(n), 4)
  return nonce
}
