import { createCipheriv } from 'node:crypto'
import * as fc from 'fast-check'
import t from 'tap'
import {
  CIPHER_KEY_BYTES,
  type Cipher,
  createCipher,
  MAX_TEXT_BYTES,
  NodeCipher,
  nativeReport,
  SEALING_BYTES,
  sealedBytes
} from '../../native/index.ts'
import { seeded } from './cases.ts'

const { seed } = seeded()
const key = fc.uint8Array({ minLength: CIPHER_KEY_BYTES, maxLength: CIPHER_KEY_BYTES })
const text = fc.uint8Array({ maxLength: 3000 })

/** Encrypts `text` with node:crypto as message number `n` under `key`. */
function message(key: Uint8Array, n: number, text: Uint8Array): Buffer {
  const nonce = Buffer.alloc(12)
  nonce.writeBigUInt64BE(BigInt(n), 4)
  const cipher = createCipheriv('aes-256-gcm', key, nonce)
  const length = Buffer.alloc(2)
  length.writeUInt16BE(text.length + SEALING_BYTES - 2)
  return Buffer.concat([length, cipher.update(text), cipher.final(), cipher.getAuthTag()])
}

function seal(cipher: Cipher, text: Uint8Array): Uint8Array {
  const sealed = new Uint8Array(sealedBytes(text.length))
  if (cipher.seal(text, sealed, 0) !== sealed.length) throw new Error('the messages do not end where they should')
  return sealed
}

/** Decrypts a message in place. */
const opens = (cipher: Cipher, sealed: Uint8Array) => cipher.open(sealed, 0, sealed.length, sealed, 2)

t.test("the addon and node:crypto produce the same ciphertext, and each decrypts the other's", async t => {
  if (nativeReport().arenas)
    t.not(createCipher(new Uint8Array(CIPHER_KEY_BYTES)).constructor, NodeCipher, 'the addon finds OpenSSL in this Node')
  else t.comment(`only node:crypto: ${nativeReport().problem}`)
  await fc.assert(
    fc.property(key, fc.array(text, { minLength: 1, maxLength: 5 }), fc.nat(20), (key, texts, at) => {
      const whole = Buffer.concat(texts)
      const expected = Buffer.concat(texts.map((text, n) => message(key, n, text)))
      return [createCipher(key), new NodeCipher(key)].every((own, i) => {
        const sealed = new Uint8Array(at + expected.length + 3).fill(7)
        let end = at
        for (const text of texts) end = own.seal(text, sealed, end)
        const beside = [...sealed.subarray(0, at), ...sealed.subarray(end)]
        if (!expected.equals(sealed.subarray(at, end)) || beside.length !== at + 3 || beside.some(byte => byte !== 7)) return false
        const opened = Buffer.alloc(at + whole.length)
        const other = i === 0 ? new NodeCipher(key) : createCipher(key)
        return other.open(sealed, at, end, opened, at) && whole.equals(opened.subarray(at))
      })
    }),
    { seed }
  )
})

t.test('data longer than one message is split into several, which are decrypted together', async t => {
  const key = new Uint8Array(CIPHER_KEY_BYTES).fill(3)
  for (const length of [MAX_TEXT_BYTES, MAX_TEXT_BYTES + 1, 240_000]) {
    const text = Buffer.from(Uint32Array.from({ length: 60_000 }, (_, i) => i * seed).buffer, 0, length)
    const parts = Array.from({ length: Math.ceil(length / MAX_TEXT_BYTES) }, (_, n) =>
      message(key, n, text.subarray(n * MAX_TEXT_BYTES, (n + 1) * MAX_TEXT_BYTES))
    )
    for (const create of [createCipher, (key: Uint8Array) => new NodeCipher(key)]) {
      const sealed = seal(create(key), text)
      t.ok(Buffer.concat(parts).equals(sealed), `${length} bytes`)
      const opened = new Uint8Array(length)
      t.ok(create(key).open(sealed, 0, sealed.length, opened, 0) && text.equals(opened))
    }
  }
})

t.test('altered data, or data encrypted with another key, fails authentication', async () => {
  await fc.assert(
    fc.property(key, text, fc.nat(), (key, text, where) => {
      return [createCipher, (key: Uint8Array) => new NodeCipher(key)].every(create => {
        const changed = seal(create(key), text)
        changed[where % changed.length]! ^= 1 << (where & 7)
        const other = Uint8Array.from(key, byte => byte ^ 1)
        return !opens(create(key), changed) && !opens(create(other), seal(create(key), text))
      })
    }),
    { seed }
  )
})

t.test('messages decrypt only in order and only once, also across a key change', async t => {
  const key = new Uint8Array(CIPHER_KEY_BYTES).fill(seed)
  const texts = Array.from({ length: 14 }, (_, i) => new Uint8Array(i).fill(i))
  const creators = [(rekey?: number) => createCipher(key, rekey), (rekey?: number) => new NodeCipher(key, rekey)]
  for (const [i, create] of creators.entries()) {
    const messages = (cipher: Cipher) => texts.map(text => seal(cipher, text))
    const sent = messages(create(4))
    const receiver = creators[1 - i]!(4)
    for (const [i, message] of messages(create(4)).entries()) {
      t.ok(opens(receiver, message))
      t.same(message.subarray(2, 2 + i), texts[i])
    }
    t.same(sent[3], messages(create())[3], 'the first key serves until it is replaced')
    t.notSame(sent[4], messages(create())[4], 'and not after')
    t.notOk(opens(create(4), Uint8Array.from(sent[1]!)), 'not one that was left out')
    const repeated = create(4)
    t.ok(opens(repeated, Uint8Array.from(sent[0]!)))
    t.notOk(opens(repeated, Uint8Array.from(sent[0]!)), 'nor one twice')
  }
})

t.test('nothing outside the given buffers is read or written, whatever length a message claims', async t => {
  t.throws(() => createCipher(new Uint8Array(16)), { name: 'InvalidParametersError', message: /32 bytes, not 16/ })
  const key = new Uint8Array(CIPHER_KEY_BYTES)
  for (const create of [() => createCipher(key), () => new NodeCipher(key)]) {
    const memory = new Uint8Array(40)
    t.throws(() => create().seal(new Uint8Array(30), memory, 0), /no room/)
    t.throws(() => create().seal(new Uint8Array(10), memory, 15), /no room/)
    t.throws(() => create().open(memory, 0, 41, memory, 2), /no messages/)
    t.throws(() => create().open(memory, 30, 20, memory, 2), /no messages/)
    t.ok(memory.every(byte => byte === 0))
    const sealed = seal(create(), new Uint8Array(30).fill(1))
    t.throws(() => create().open(sealed, 0, sealed.length, memory, 11), /no room/)
    t.ok(memory.every(byte => byte === 0))
    for (const claimed of [0, 15, 47, 65_535]) {
      const lie = Uint8Array.from(sealed)
      new DataView(lie.buffer).setUint16(0, claimed)
      t.notOk(create().open(lie, 0, lie.length, memory, 0), `${claimed} bytes`)
    }
    t.notOk(create().open(sealed, 0, 1, memory, 0), 'part of a length')
  }
})
