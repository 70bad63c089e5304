import { multiaddrConnectionPair } from '@libp2p/utils'
import { yamux } from '@libp2p/yamux'
import t from 'tap'
import { Channel } from '../../../mesh/control/channel.ts'
import { until } from '../fixtures.ts'

/** The size of a frame without data, and the offset of its type. */
const HEADER = 12
const WINDOW_UPDATE = 1

t.test('a sender of short messages gets occasional window updates and never waits for one', async t => {
  const [near, far] = multiaddrConnectionPair()
  let updates = 0
  near.addEventListener('message', ({ data }) => {
    // The far side sends no data.
    for (let at = 0; at < data.byteLength; at += HEADER) if (data.subarray(at + 1, at + 2)[0] === WINDOW_UPDATE) updates++
  })
  const muxers = [near, far].map(connection => yamux()().createStreamMuxer(connection))
  const received: number[] = []
  const settings = { maxFrame: 100_000, maxQueue: 10_000_000, onClose: () => {} }
  muxers[1]!.addEventListener('stream', ({ detail }) => {
    new Channel(detail, { ...settings, onFrame: frame => received.push(frame.byteLength) })
  })
  const channel = new Channel(await muxers[0]!.createStream(), { ...settings, onFrame: () => {} })
  for (let i = 1; i <= 60; i++) {
    channel.send(new Uint8Array(5000))
    await until(() => received.length === i, `message ${i}`)
  }
  t.ok(updates > 0 && updates < 10, `${updates} updates for 60 messages and more than a window`)
  for (let i = 0; i < 40; i++) channel.send(new Uint8Array(100_000))
  await until(() => received.length === 100, 'much at once')
  t.same(received.slice(60), new Array(40).fill(100_000))
  for (const muxer of muxers) muxer.abort(new Error('done'))
})
