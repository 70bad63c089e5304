// Two servers on Unix sockets stand for the Python processes at the ends of a stream.
import { randomBytes, randomUUID } from 'node:crypto'
import { on, once } from 'node:events'
import { connect, createServer } from 'node:net'
import { setTimeout as sleep } from 'node:timers/promises'
import t from 'tap'
import { createShmTransport } from '../../../mesh/bulk/transports/shm.ts'
import { bridgesAvailable, createBridge } from '../../../native/index.ts'
import { Stream } from '../../../training/spread/streams/stream.ts'
import { createPair } from '../../mesh/bulk/hosts.ts'

const skip = !bridgesAvailable && 'no native layer'
const FIRST = Buffer.from('first')
const VALUES = randomBytes(2 ** 25)

function listen(t) {
  const name = randomUUID()
  const server = createServer({ pauseOnConnect: true }).listen(`\0${name}`)
  const connections = on(server, 'connection')
  t.teardown(() => void server.close())
  const accept = async () => {
    const [socket] = (await connections.next()).value
    t.teardown(() => void socket.destroy())
    return socket.on('error', () => {})
  }
  return { name, accept }
}

function packet(size) {
  const length = Buffer.alloc(8)
  length.writeBigUInt64LE(BigInt(size))
  return Buffer.concat([length, VALUES.subarray(VALUES.length - size)])
}

async function read(socket, length) {
  const chunks = []
  let count = 0
  socket.resume()
  for await (const [chunk] of on(socket, 'data')) {
    chunks.push(chunk)
    count += chunk.length
    if (count >= length) break
  }
  socket.pause()
  return Buffer.concat(chunks)
}

async function open(t, dialing, listening) {
  const pair = await createPair(dialing, listening)
  t.teardown(() => pair.stop())
  const [near, far] = [listen(t), listen(t)]
  const script = new Stream(pair.left, { endpoint: pair.a.endpoint, dials: true }, { socket: near.name, first: FIRST, hasSums: true })
  const trainer = new Stream(pair.right, { endpoint: pair.b.endpoint, dials: false }, { socket: far.name, hasSums: true })
  const sockets = { near: await near.accept(), nearSums: await near.accept(), far: await far.accept(), farSums: await far.accept() }
  t.same(await read(sockets.near, FIRST.length), FIRST)
  return { pair, script, trainer, ...sockets }
}

const shm = () => ({ transports: skip ? [] : [createShmTransport()] })
const ways = {
  'bridges over TCP': { isNative: true, options: [{}, {}] },
  'bridges over shared memory': { isNative: true, options: [shm(), shm()] },
  'the channel, if the dialing side has no data connections': { isNative: false, options: [{ lanes: false }, {}] },
  'the channel, if the other side has no free port': { isNative: false, options: [{}, { ports: [1, 0] }] }
}

for (const [name, { isNative, options }] of Object.entries(ways)) {
  t.test(`the bytes take ${name}`, { skip: isNative && skip }, async t => {
    const { pair, script, trainer, near, nearSums, far, farSums } = await open(t, ...options)
    const sizes = [0, 1, 2 ** 17 - 8, 2 ** 17 - 7, 70_001, 5_000_003, 3]
    const [down, up] = [sizes, sizes.toReversed()].map(each => Buffer.concat(each.map(packet)))
    near.write(down)
    far.write(up)
    const arrived = await Promise.all([read(far, down.length), read(near, up.length)])
    t.ok(arrived[0].equals(down) && arrived[1].equals(up), 'both directions at once')
    t.equal(pair.left.statistics.bytesSent < 10_000, isNative)

    const large = Buffer.concat(Array(4).fill(packet(VALUES.length)))
    near.write(large)
    nearSums.write('sums')
    t.equal(String(await read(farSums, 4)), 'sums', 'the sums pass what the trainer has not read')
    const noted = new Promise(resolve => Object.assign(trainer, { onNote: resolve }))
    script.sendNote({ edge: 1 })
    t.same(await noted, { edge: 1 })
    await sleep(300)
    t.ok(near.writableLength > 0, 'the sender is held back')
    t.ok((await read(far, large.length)).equals(large))
    t.same([script.wasActive(), trainer.wasActive(), trainer.wasActive()], [true, true, false])

    far.destroy()
    t.match(await trainer.ended, { message: /its Python process has closed the connection/ })
    await Promise.all([script.ended, ...[near, nearSums, farSums].map(socket => once(socket.resume(), 'close'))])
  })
}

t.test('a bridge sends no plain text, and passes on nothing that has another key', { skip }, async t => {
  const server = listen(t)
  const pair = async () => {
    const socket = connect(`\0${server.name}`).pause()
    await once(socket, 'connect')
    return [socket, await server.accept()]
  }
  const bridge = async () => {
    const [[local, python], [socket, wire]] = [await pair(), await pair()]
    const { promise: ended, resolve } = Promise.withResolvers()
    return {
      python,
      wire,
      ended,
      own: createBridge(local, { socket, sendingKey: randomBytes(32), receivingKey: randomBytes(32) }, resolve)
    }
  }
  const [a, b] = [await bridge(), await bridge()]
  a.python.write('the weights')
  const sealed = await read(a.wire, 11)
  t.notOk(sealed.includes('weights'))
  b.wire.write(sealed)
  t.match(await b.ended, /not encrypted with the key/)
  for (const { own } of [a, b]) own.close()
  t.same(await b.python.toArray(), [])
})
