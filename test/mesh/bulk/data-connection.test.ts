import { EventEmitter, once } from 'node:events'
import { createServer as createTcpServer, type Socket, connect as tcpConnect } from 'node:net'
import { multiaddr } from '@multiformats/multiaddr'
import t from 'tap'
import { silentLogger } from '../../../common/index.ts'
import { onlyIp } from '../../../mesh/bulk/addresses.ts'
import type { BulkChannel } from '../../../mesh/bulk/index.ts'
import { MAX_PENDING } from '../../../mesh/bulk/limits.ts'
import {
  type AcceptedConnection,
  connectIncomingPipe,
  DataConnectionListener,
  OFFER_BYTES,
  outgoingPipe
} from '../../../mesh/bulk/transports/tcp/data-connection.ts'
import type { Pipe } from '../../../mesh/bulk/transports/tcp/stream-pipe.ts'
import { stripesFor, timeConnect } from '../../../mesh/bulk/transports/tcp/striping.ts'
import { CIPHER_KEY_BYTES, createCipher } from '../../../native/index.ts'
import { createPair, createTrainer, pattern, until } from './hosts.ts'

/** Creates the sending end and the receiving end. */
async function lane(t: { teardown(callback: () => unknown): void }, stripes?: number): Promise<[Pipe, Pipe]> {
  const listener = new DataConnectionListener({ host: '127.0.0.1' })
  t.teardown(() => listener.close())
  const taken = Promise.withResolvers<Pipe>()
  const offer = await listener.offer(lane => taken.resolve(outgoingPipe(lane)))
  return Promise.all([taken.promise, connectIncomingPipe('127.0.0.1', offer!, stripes)])
}

const quiet = { data() {}, writable() {}, end() {} }

for (const [stripes, connections] of [
  [1, 'one connection'],
  [3, 'three stripes']
] as const) {
  t.test(`bytes flow in order over ${connections}, and their memory can be reused immediately`, async t => {
    const [left, right] = await lane(t, stripes)
    const sent = pattern((stripes === 1 ? 30 : 10) * 1_000_000, 1)
    const got: Buffer[] = []
    let bytes = 0
    right.start({
      ...quiet,
      data(piece) {
        got.push(Buffer.from(piece))
        bytes += piece.length
      }
    })
    const parts = Array.from({ length: sent.length / 1_000_000 }, (_, i) =>
      Uint8Array.from(sent.subarray(i * 1_000_000, (i + 1) * 1_000_000))
    )
    const more = () => {
      while (left.writable && parts.length > 0) {
        const part = parts.shift()!
        left.write(part.subarray(0, 1000), part.subarray(1000))
        part.fill(0)
      }
    }
    left.start({ ...quiet, writable: more })
    more()
    t.ok(parts.length > 0, 'a full socket is not written to')
    // The socket is paused until it has a reader.
    await new Promise(resolve => setImmediate(resolve))
    t.equal(bytes, 0)
    right.resume()
    await until(() => bytes === sent.length)
    t.equal(Buffer.compare(Buffer.concat(got), sent), 0)
    const ended = new Promise(resolve => {
      right.start({ ...quiet, end: resolve })
    })
    await left.close()
    t.equal(await ended, undefined)
    await right.close()
  })

  t.test(`the loss of ${connections} is reported`, async t => {
    const [left, right] = await lane(t, stripes)
    left.start(quiet)
    const ended = new Promise(resolve => {
      right.start({ ...quiet, end: resolve })
    })
    right.resume()
    left.abort(new Error('enough'))
    // The kernel may report either a reset or an end of stream.
    await ended
    t.equal(right.writable, false)
  })
}

t.test('data that was altered in transit ends the connection before it counts as received', async t => {
  const listener = new DataConnectionListener({ host: '127.0.0.1' })
  t.teardown(() => listener.close())
  const taken = Promise.withResolvers<Pipe>()
  const offer = Buffer.from((await listener.offer(lane => taken.resolve(outgoingPipe(lane))))!)
  const port = offer.readUInt16LE()
  const changed = 200_000
  const between = createTcpServer(receiver => {
    const sender = tcpConnect(port, '127.0.0.1')
    let passed = 0
    sender.on('data', piece => {
      const at = changed - passed
      if (at >= 0 && at < piece.length) piece[at] ^= 1
      passed += piece.length
      receiver.write(piece)
    })
    sender.on('error', () => {}).on('close', () => receiver.destroy())
    receiver.on('error', () => {}).on('close', () => sender.destroy())
    receiver.pipe(sender)
  })
  between.listen(0, '127.0.0.1')
  await once(between, 'listening')
  t.teardown(() => between.close())
  offer.writeUInt16LE((between.address() as { port: number }).port)
  const [left, right] = await Promise.all([taken.promise, connectIncomingPipe('127.0.0.1', offer)])
  const sent = pattern(300_000, 1)
  const into = new Uint8Array(sent.length)
  let received = 0
  const ended = new Promise(resolve => {
    const place = () => into.subarray(received)
    right.start({ ...quiet, place, data: piece => (received += piece.length), end: resolve })
  })
  left.start(quiet)
  left.write(sent)
  right.resume()
  t.match(await ended, { name: 'MalformedError', message: /not encrypted with the key/ })
  t.ok(received < changed, `${received} bytes counted`)
  t.equal(Buffer.compare(into.subarray(0, received), sent.subarray(0, received)), 0)
})

t.test('an offer can be used once, and only with its own key', async t => {
  const listener = new DataConnectionListener({ host: '127.0.0.1' })
  t.teardown(() => listener.close())
  let taken = 0
  const offer = (await listener.offer(bare => {
    const lane = outgoingPipe(bare)
    taken++
    lane.start(quiet)
    lane.resume()
  }))!
  const wrongKey = Uint8Array.from(offer)
  wrongKey[OFFER_BYTES - 1] ^= 1
  await t.rejects(connectIncomingPipe('127.0.0.1', wrongKey))
  const wrongToken = Uint8Array.from(offer)
  wrongToken[5] ^= 1
  await t.rejects(connectIncomingPipe('127.0.0.1', wrongToken))
  t.equal(taken, 0)
  const first = await connectIncomingPipe('127.0.0.1', offer)
  await until(() => taken === 1)
  // The key has been used. Whether the handshake fails or the socket is dropped afterwards, no second connection results.
  const second = connectIncomingPipe('127.0.0.1', offer).then(
    lane =>
      new Promise(resolve => {
        lane.start({ ...quiet, end: resolve })
        lane.resume()
      }),
    () => {}
  )
  await second
  t.equal(taken, 1)
  first.start(quiet)
  first.abort(new Error('done'))

  const port = Buffer.from(offer).readUInt16LE()
  const garbage = tcpConnect(port, '127.0.0.1')
  garbage.on('error', () => {})
  garbage.write('GET / HTTP/1.0\r\nHost: nobody.example\r\n\r\n')
  garbage.resume()
  await once(garbage, 'close')
  t.equal(taken, 1)
})

t.test('a server without the key is refused, whatever it answers', async t => {
  const refused = { name: 'UnreachableError', message: /does not have its key/ }
  const wrong = { name: 'MalformedError', message: /not encrypted with the key/ }
  const answers: [Uint8Array, { name: string; message: RegExp }][] = [
    [Buffer.alloc(0), refused],
    // This is part of a message.
    [Buffer.of(0, 16, 1, 2, 3), refused],
    [Buffer.concat([Buffer.of(0, 16), pattern(16, 4)]), wrong],
    // This is shorter than a proof.
    [Buffer.alloc(1000), wrong]
  ]
  let asked = 0
  const server = createTcpServer(socket => socket.on('error', () => {}).end(answers[asked++]![0]))
  server.listen(0, '127.0.0.1')
  await once(server, 'listening')
  t.teardown(() => server.close())
  const offer = Buffer.alloc(OFFER_BYTES, 1)
  offer.writeUInt16LE((server.address() as { port: number }).port)
  for (const [, error] of answers) await t.rejects(connectIncomingPipe('127.0.0.1', offer), error)
})

t.test('a malformed offer, a closed port and a silent port all fail', async t => {
  await t.rejects(connectIncomingPipe('127.0.0.1', new Uint8Array(3)), { name: 'MalformedError' })
  const dead = createTcpServer()
  dead.listen(0, '127.0.0.1')
  await once(dead, 'listening')
  const { port } = dead.address() as { port: number }
  dead.close()
  await once(dead, 'close')
  const offer = Buffer.alloc(OFFER_BYTES, 1)
  offer.writeUInt16LE(port)
  const message = `bulk: 127.0.0.1 port ${port} does not answer (ECONNREFUSED): open the port in the firewall (see --bulk-ports); the channel continues without the data connection`
  await t.rejects(connectIncomingPipe('127.0.0.1', offer), { name: 'UnreachableError', message })
})

t.test('a direction without a data connection is reported at its receiving end', async t => {
  const warnings: string[] = []
  const logger = { ...silentLogger, warn: (message: string) => void warnings.push(message) }
  // Neither side receives the key that the other expects.
  const { offer } = DataConnectionListener.prototype
  t.capture(DataConnectionListener.prototype, 'offer', async function (this: DataConnectionListener, taken: Parameters<typeof offer>[0]) {
    return (await offer.call(this, taken))?.fill(0, OFFER_BYTES - CIPHER_KEY_BYTES)
  })
  const { a, b, left, stop } = await createPair({ logger })
  t.teardown(stop)
  await until(() => warnings.length === 2)
  for (const { peer } of [a, b])
    t.ok(warnings.some(line => line.startsWith(`gradients from ${peer} arrive more slowly`) && /127\.0\.0\.1 port \d+/.test(line)))
  t.equal(left.encryption, 'libp2p')
})

t.test("data connections are accepted on the trainer's listen address, if it has only one", t => {
  const addresses = (...ips: string[]) => ips.map(ip => multiaddr(`/ip4/${ip}/tcp/4001`))
  t.equal(onlyIp(addresses('10.0.0.5', '10.0.0.5')), '10.0.0.5')
  t.equal(onlyIp(addresses('127.0.0.1', '10.0.0.5')), undefined)
  t.equal(onlyIp([]), undefined)
  t.end()
})

t.test('data connections use the configured ports, and without a free one the channel stays on Noise', async t => {
  const taken = createTcpServer()
  taken.listen(0, '127.0.0.1')
  await once(taken, 'listening')
  t.teardown(() => taken.close())
  const { port } = taken.address() as { port: number }
  const none = new DataConnectionListener({ host: '127.0.0.1', ports: [port, port] })
  t.teardown(() => none.close())
  t.equal(await none.offer(() => {}), undefined)
  const { left, right, stop } = await createPair({ ports: [port, port] })
  t.teardown(stop)
  const from = pattern(500_000, 2)
  const into = new Uint8Array(from.length)
  await Promise.all([left.send('x', from), right.receive('x', into)])
  t.equal(Buffer.compare(from, into), 0)
  t.equal(left.encryption, 'libp2p')
  taken.close()
  let offer: Uint8Array | undefined
  // Another process may hold the port briefly.
  while (offer === undefined) offer = await none.offer(() => {})
  t.equal(offer.length, OFFER_BYTES, 'a port that comes free is taken by the next offer')
})

t.test('connections without a handshake are limited, and established ones do not count towards the limit', async t => {
  const listener = new DataConnectionListener({ host: '127.0.0.1' })
  t.teardown(() => listener.close())
  const taken = Promise.withResolvers<Pipe>()
  const offer = (await listener.offer(lane => taken.resolve(outgoingPipe(lane))))!
  const [lane] = await Promise.all([taken.promise, connectIncomingPipe('127.0.0.1', offer)])
  const port = Buffer.from(offer).readUInt16LE()
  const most = 4 * MAX_PENDING
  const strangers: Socket[] = []
  t.teardown(() => {
    for (const socket of strangers) socket.destroy()
  })
  let closed = 0
  while (strangers.length < most + 5) {
    const socket = tcpConnect(port, '127.0.0.1')
    socket.on('error', () => {}).on('close', () => closed++)
    strangers.push(socket.resume())
    // They connect one by one, because in a burst the kernel would delay some for seconds.
    await once(socket, 'connect')
  }
  await until(() => closed === 5)
  t.equal(strangers.filter(socket => socket.readyState === 'open').length, most)
  lane.start(quiet)
  lane.abort(new Error('done'))
})

t.test('bytes in the wrong direction end a data connection', async t => {
  const listener = new DataConnectionListener({ host: '127.0.0.1' })
  t.teardown(() => listener.close())
  const taken = Promise.withResolvers<Pipe>()
  const offer = Buffer.from((await listener.offer(lane => taken.resolve(outgoingPipe(lane))))!)
  const greeting = Buffer.alloc(34)
  offer.copy(greeting, 0, 2, 18)
  createCipher(offer.subarray(-32)).seal(new Uint8Array(0), greeting, 16)
  const socket = tcpConnect(offer.readUInt16LE(), '127.0.0.1')
  socket.on('error', () => {}).resume()
  socket.write(greeting)
  const lane = await taken.promise
  const ended = new Promise<Error | undefined>(resolve => lane.start({ ...quiet, end: resolve }))
  socket.write('more')
  t.match(await ended, { name: 'MalformedError', message: /on the sending end/ })
})

t.test('messages queued before a close arrive even if only the other side has a data connection', async t => {
  const blocked = createTcpServer()
  blocked.listen(0, '127.0.0.1')
  await once(blocked, 'listening')
  t.teardown(() => blocked.close())
  const { port } = blocked.address() as { port: number }
  const [a, b] = await Promise.all([createTrainer({ ports: [port, port] }), createTrainer()])
  t.teardown(() => Promise.all([a.stop(), b.stop()]))
  const accepted = new Promise<BulkChannel>(resolve => b.endpoint.onChannel(resolve))
  const left = await a.endpoint.connect(b.peer, b.endpoint.endpoints())
  const right = await accepted
  let count = 0
  right.onMessage(() => count++)
  let heard = 0
  left.onMessage(() => heard++)
  // It switches once its data connection is ready.
  right.message(new Uint8Array(1))
  await until(() => heard === 1)
  for (let i = 0; i < 1000; i++) left.message(new Uint8Array(1000))
  const closed = new Promise<Error | undefined>(resolve => right.onClose(resolve))
  await left.close()
  t.equal(await closed, undefined)
  t.equal(count, 1000)
})

t.test('the number of stripes grows with the round trip, and time spent computing does not count', async t => {
  t.same([0, 2, 12, 20, 50, 300].map(stripesFor), [1, 1, 1, 2, 5, 8])
  const socket = new EventEmitter()
  const measured = timeConnect(socket as Socket, 'far', new AbortController().signal)
  for (const end = performance.now() + 20; performance.now() < end;);
  socket.emit('connect')
  t.equal(await measured, 0)
})

t.test('stripes need the key, share the bytes evenly, and end together', async t => {
  const listener = new DataConnectionListener({ host: '127.0.0.1' })
  t.teardown(() => listener.close())
  const taken = Promise.withResolvers<[AcceptedConnection, Pipe]>()
  const offer = (await listener.offer(connection => taken.resolve([connection, outgoingPipe(connection)])))!
  const wrongKey = Uint8Array.from(offer)
  wrongKey[OFFER_BYTES - 1] ^= 1
  await t.rejects(connectIncomingPipe('127.0.0.1', wrongKey, 4), /does not have its key/)
  const [[{ striped = [] }, left], right] = await Promise.all([taken.promise, connectIncomingPipe('127.0.0.1', offer, 4)])
  let bytes = 0
  const ended = new Promise(resolve => right.start({ ...quiet, data: piece => (bytes += piece.length), end: resolve }))
  left.start(quiet)
  left.write(new Uint8Array(2 ** 20))
  right.resume()
  await until(() => bytes === 2 ** 20)
  t.same(
    striped.map(socket => Math.floor(socket.bytesWritten / 2 ** 16)),
    [4, 4, 4, 4]
  )
  striped[2].resetAndDestroy()
  t.type(await ended, Error, 'the loss of an idle stripe is an error')
  await until(() => striped.every(socket => socket.destroyed))
})
