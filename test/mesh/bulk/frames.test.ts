import * as fc from 'fast-check'
import t from 'tap'
import { MalformedError } from '../../../common/index.ts'
import { decodeId, encodeFrame, encodeId, FrameParser, type FrameSink, FrameType, writeHeader } from '../../../mesh/bulk/channel/frames.ts'
import { HEADER_BYTES, MAX_CHUNK_BYTES, MAX_ID_BYTES, MAX_MESSAGE_BYTES } from '../../../mesh/bulk/limits.ts'
import { testSeed } from '../../seed.ts'

const seed = testSeed()
t.comment('seed', seed)
const settings = { seed, numRuns: 300 }

interface Seen {
  type: number
  handle: number
  value: number
  body: string
}

/** Collects frames, and checks that the pieces of a chunk add up to its length. */
function collector(): FrameSink & { seen: Seen[] } {
  const seen: Seen[] = []
  let chunk: { head: Seen; length: number; bytes: number[] } | undefined
  return {
    seen,
    frame(type, handle, value, body) {
      seen.push({ type, handle, value, body: Buffer.from(body).toString('hex') })
    },
    chunkStart(handle, value, length) {
      if (chunk) throw new Error('a chunk within a chunk')
      chunk = { head: { type: FrameType.chunk, handle, value, body: '' }, length, bytes: [] }
    },
    chunkBytes(piece) {
      chunk!.bytes.push(...piece)
    },
    chunkEnd() {
      if (chunk!.bytes.length !== chunk!.length) throw new Error('a chunk of another length than announced')
      seen.push({ ...chunk!.head, body: Buffer.from(chunk!.bytes).toString('hex') })
      chunk = undefined
    }
  }
}

const frame = fc.oneof(
  fc.record({
    type: fc.constantFrom(FrameType.chunk, FrameType.message),
    handle: fc.nat(0xffffffff),
    value: fc.maxSafeNat(),
    body: fc.uint8Array({ maxLength: 300 })
  }),
  fc.record({
    type: fc.constant(FrameType.grant),
    handle: fc.nat(0xffffffff),
    value: fc.maxSafeNat(),
    body: fc.uint8Array({ maxLength: MAX_ID_BYTES })
  }),
  fc.record({
    type: fc.constantFrom(FrameType.hello, FrameType.accept, FrameType.ack, FrameType.revoke, FrameType.done, FrameType.withdraw),
    handle: fc.nat(0xffffffff),
    value: fc.maxSafeNat(),
    body: fc.constant(new Uint8Array(0))
  })
)

/** Passes `bytes` on in pieces, cycling through the given lengths. */
function feed(parser: FrameParser, bytes: Uint8Array, cuts: number[]): void {
  for (let at = 0, i = 0; at < bytes.length; i++) {
    const next = at + (cuts[i % cuts.length] ?? 1)
    parser.push(bytes.subarray(at, next))
    at = next
  }
}

t.test('frames are parsed unchanged, however the bytes are split', async t => {
  await fc.assert(
    fc.property(fc.array(frame, { maxLength: 12 }), fc.array(fc.integer({ min: 1, max: 70 }), { minLength: 1 }), (frames, cuts) => {
      const bytes = Buffer.concat(frames.map(f => encodeFrame(f.type, f.handle, f.value, f.body)))
      const sink = collector()
      feed(new FrameParser(sink), bytes, cuts)
      const sent = frames.map(f => ({ ...f, body: Buffer.from(f.body).toString('hex') }))
      return JSON.stringify(sink.seen) === JSON.stringify(sent)
    }),
    settings
  )
  t.end()
})

t.test('random bytes give only frames or MalformedError', async t => {
  await fc.assert(
    fc.property(fc.uint8Array({ maxLength: 600 }), fc.array(fc.integer({ min: 1, max: 70 }), { minLength: 1 }), (bytes, cuts) => {
      try {
        feed(new FrameParser(collector()), bytes, cuts)
      } catch (error) {
        return error instanceof MalformedError
      }
      return true
    }),
    settings
  )
  t.end()
})

t.test('a frame with one changed byte is parsed or refused, and the parser stays within its bounds', async t => {
  await fc.assert(
    fc.property(frame, fc.nat(), fc.integer({ min: 1, max: 255 }), (f, where, flip) => {
      const bytes = encodeFrame(f.type, f.handle, f.value, f.body)
      bytes[where % bytes.length] ^= flip
      const sink = collector()
      const parser = new FrameParser(sink)
      try {
        parser.push(bytes)
      } catch (error) {
        parser.push(encodeFrame(FrameType.heartbeat))
        return error instanceof MalformedError && sink.seen.length === 0
      }
      return sink.seen.length <= 1 + f.body.length / HEADER_BYTES
    }),
    settings
  )
  t.end()
})

t.test('a length over the limit is refused from the header alone, before any allocation', t => {
  const cases: [number, number][] = [
    [FrameType.chunk, MAX_CHUNK_BYTES],
    [FrameType.message, MAX_MESSAGE_BYTES],
    [FrameType.grant, MAX_ID_BYTES],
    [FrameType.ack, 0],
    [FrameType.hello, 0]
  ]
  for (const [type, limit] of cases) {
    const header = new Uint8Array(HEADER_BYTES)
    for (const length of [limit + 1, 0x7fffffff, 0xffffffff]) {
      writeHeader(header, type, 1, 0, length)
      t.throws(() => new FrameParser(collector()).push(header), { name: 'MalformedError', message: /at most/ })
    }
  }
  const header = new Uint8Array(HEADER_BYTES)
  writeHeader(header, FrameType.ack, 1, 0, 0)
  header[18] = 0x40
  t.throws(() => new FrameParser(collector()).push(header), { name: 'MalformedError', message: /2\^53/ })
  writeHeader(header, FrameType.ack, 1, 0, 0)
  header[6] = 1
  t.throws(() => new FrameParser(collector()).push(header), { name: 'MalformedError', message: /reserved/ })
  for (const type of [0, FrameType.wake + 1, 255]) {
    writeHeader(header, type, 1, 0, 0)
    t.throws(() => new FrameParser(collector()).push(header), { name: 'MalformedError', message: /unknown frame type/ })
  }
  t.end()
})

t.test('a stopped parser accepts nothing, even if one of its own callbacks stopped it', t => {
  const sink = collector()
  const parser = new FrameParser({
    ...sink,
    frame(type, handle, value, body) {
      sink.frame(type, handle, value, body)
      parser.stop()
    }
  })
  parser.push(Buffer.concat([encodeFrame(FrameType.ack, 1), encodeFrame(FrameType.ack, 2)]))
  parser.push(encodeFrame(FrameType.ack, 3))
  t.same(
    sink.seen.map(f => f.handle),
    [1]
  )
  t.end()
})

t.test('transfer ids are 1 to 128 bytes of UTF-8', t => {
  t.equal(encodeId(''), undefined)
  t.equal(encodeId('ü'.repeat(65)), undefined)
  t.equal(encodeId('x'.repeat(129)), undefined)
  t.equal(decodeId(encodeId('ü'.repeat(64))!), 'ü'.repeat(64))
  t.throws(() => decodeId(Uint8Array.of(0xff, 0xfe)), { name: 'MalformedError' })
  t.end()
})
