import { streamPair } from '@libp2p/utils'
import * as fc from 'fast-check'
import t from 'tap'
import { Channel } from '../../../mesh/control/channel.ts'
import { testSeed } from '../../seed.ts'
import { until } from '../fixtures.ts'

/** Returns a raw stream whose other end is a channel, with the frames that the channel has received and the error that it ends with. */
async function receiver(maxFrame: number) {
  const [raw, stream] = await streamPair()
  const frames: number[][] = []
  const { promise: closed, resolve } = Promise.withResolvers<Error | undefined>()
  const channel = new Channel(stream, { maxFrame, maxQueue: 0, onFrame: frame => frames.push([...frame]), onClose: resolve })
  return { raw, channel, frames, closed }
}

t.test('a frame is a varint length followed by the message, however the bytes are split', async t => {
  const seed = testSeed()
  t.comment('seed', seed)
  const long = Array.from({ length: 300 }, (_, i) => i % 251)
  const bytes = Uint8Array.of(2, 7, 8, 0, 0xac, 0x02, ...long)
  await fc.assert(
    fc.property(fc.integer({ min: 1, max: 6 }), async cut => {
      const { raw, frames, closed } = await receiver(300)
      raw.send(bytes.subarray(0, cut))
      raw.send(bytes.subarray(cut))
      await raw.close()
      t.same([await closed, frames], [undefined, [[7, 8], [], long]])
    }),
    { seed, numRuns: 10 }
  )

  const [raw, stream] = await streamPair()
  const sent: number[] = []
  raw.addEventListener('message', ({ data }) => sent.push(...data.subarray()))
  const channel = new Channel(stream, { maxFrame: 0, maxQueue: 1000, onFrame() {}, onClose() {} })
  const offsets = [[7, 8], [], long].map(message => channel.send(Uint8Array.from(message))!)
  t.notOk(offsets.some(offset => channel.hasSent(offset)))
  await until(() => sent.length === bytes.length, 'all bytes arrive')
  t.same(sent, [...bytes])
  t.ok(offsets.every(offset => channel.hasSent(offset)))
  channel.abort(new Error('the test is over'))
})

t.test('a length above the limit, an endless length and a truncated frame each abort the stream', async t => {
  const cases = {
    'a frame has 1001 bytes; the limit is 1000': [0xe9, 0x07],
    'the length of a frame does not end': Array(12).fill(0x80),
    'the stream has ended in the middle of a frame': [5, 1]
  }
  for (const [message, bytes] of Object.entries(cases)) {
    const { raw, frames, closed } = await receiver(1000)
    raw.send(Uint8Array.from(bytes))
    if (message.includes('has ended')) await raw.close()
    t.match(await closed, { name: 'MalformedError', message })
    t.same(frames, [])
  }
})

t.test('frames that arrive while reading is paused are delivered even if the peer closes meanwhile', async t => {
  const { raw, channel, frames, closed } = await receiver(10)
  raw.send(Uint8Array.of(1, 9))
  const closing = raw.close()
  channel.pause()
  await until(() => channel.stream.remoteWriteStatus === 'closed', 'the peer has closed')
  t.same(frames, [])
  channel.resume()
  t.same([await closed, frames], [undefined, [[9]]])
  await closing
})

for (const data of ['none', 'unread', 'put back']) {
  t.test(`a channel closes if the peer had closed its side before the channel was made (data: ${data})`, async t => {
    const [raw, stream] = await streamPair()
    if (data === 'unread') raw.send(Uint8Array.of(1, 9))
    await raw.close()
    await until(() => stream.remoteWriteStatus === 'closed', 'the peer has closed')
    if (data === 'put back') stream.unshift(Uint8Array.of(1, 9))
    const frames: number[][] = []
    const endings: unknown[] = []
    const onFrame = (frame: Uint8Array) => frames.push([...frame])
    const channel = new Channel(stream, { maxFrame: 10, maxQueue: 0, onFrame, onClose: error => endings.push(error) })
    await until(() => endings.length > 0, 'the channel has closed')
    t.strictSame([channel.open, endings, frames], [false, [undefined], data === 'none' ? [] : [[9]]])
  })
}
