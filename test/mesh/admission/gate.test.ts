import net from 'node:net'
import { noise } from '@chainsafe/libp2p-noise'
import { identify } from '@libp2p/identify'
import { ping } from '@libp2p/ping'
import { tcp } from '@libp2p/tcp'
import { lpStream } from '@libp2p/utils'
import { yamux } from '@libp2p/yamux'
import { multiaddr } from '@multiformats/multiaddr'
import { createLibp2p } from 'libp2p'
import t from 'tap'
import { ADMISSION_PROTOCOL, createAuthority, parseInvite, savedAuthority } from '../../../mesh/admission/index.ts'
import { Hello, Verdict } from '../../../mesh/admission/messages.ts'
import { createControl } from '../../../mesh/control/index.ts'
import type { Host } from '../../../mesh/host.ts'
import { createIdentity } from '../../../mesh/identity/index.ts'
import { admittedBy, failure, host, loopback, newAuthority, pair, until } from '../fixtures.ts'

/** Creates a libp2p node without the admission protocol. */
async function stranger(t: { teardown(callback: () => unknown): void }) {
  const node = await createLibp2p({
    addresses: { listen: loopback },
    transports: [tcp()],
    connectionEncrypters: [noise()],
    streamMuxers: [yamux()],
    connectionMonitor: { enabled: false },
    services: { identify: identify({ runOnConnectionOpen: false }), ping: ping() }
  })
  t.teardown(() => node.stop())
  return node
}

const addressOf = (host: Host) => multiaddr(host.addresses()[0]!)

t.test('an unauthenticated peer gets no answer to identify, ping, control or bulk requests', async t => {
  const member = await host(t, newAuthority())
  const control = await createControl({ host: member })
  let asked = false
  control.handle('/test/echo/1.0.0', request => {
    asked = true
    return request
  })
  control.onNotify('/test/note/1.0.0', () => {
    asked = true
  })
  const node = await stranger(t)
  const protocols = ['/ipfs/id/1.0.0', '/ipfs/ping/1.0.0', '/gradmesh/request/1.0.0', '/gradmesh/stream/1.0.0', '/test/note/1.0.0']
  for (const protocol of protocols) {
    const stream = await node.dialProtocol(addressOf(member), protocol, { signal: AbortSignal.timeout(10_000) }).catch(() => undefined)
    if (stream === undefined) continue
    const lp = lpStream(stream)
    const outcome = await (async () => {
      await lp.write(new Uint8Array(32))
      return await lp.read({ signal: AbortSignal.timeout(20_000) })
    })().catch(error => error as Error)
    t.ok(outcome instanceof Error, `${protocol} is refused`)
    t.not((outcome as Error).name, 'TimeoutError', `${protocol} is refused at once`)
  }
  await t.rejects(node.services.identify.identify(await node.dial(addressOf(member))), 'identify')
  await t.rejects(node.services.ping.ping(addressOf(member)), 'ping')
  t.equal(asked, false)
  t.same(member.peers(), [])
})

t.test('a member uses only the admission protocol with an unauthenticated peer that it dialed', async t => {
  const member = await host(t, newAuthority(), { limits: { time: 500 } })
  const node = await stranger(t)
  const seen: string[] = []
  await node.handle('/gradmesh/request/1.0.0', () => void seen.push('request'))
  const address = node.getMultiaddrs()[0]!.toString()
  const error = await failure(member.connect(node.peerId.toString(), [address]))
  t.match(error, { name: 'UnreachableError', message: /did not finish admission/ })
  t.same(seen, [])
  t.equal(member.connection(node.peerId.toString()), undefined)
  await until(() => member.libp2p.getConnections().length === 0, 'the connection is closed')
})

t.test('admitted peers can identify, ping and send requests to each other', async t => {
  const [a, b] = await pair(t)
  const [ca, cb] = [await createControl({ host: a }), await createControl({ host: b })]
  ca.handle('/test/who/1.0.0', (_, { from }) => new TextEncoder().encode(from))
  cb.handle('/test/who/1.0.0', (_, { from }) => new TextEncoder().encode(from))
  t.equal(new TextDecoder().decode(await cb.request(a.peer, '/test/who/1.0.0', new Uint8Array())), b.peer)
  t.equal(new TextDecoder().decode(await ca.request(b.peer, '/test/who/1.0.0', new Uint8Array())), a.peer)
  const services = (h: Host) =>
    h.libp2p.services as { ping: ReturnType<ReturnType<typeof ping>>; identify: ReturnType<ReturnType<typeof identify>> }
  t.type(await services(a).ping.ping(a.connection(b.peer)!.remotePeer), 'number')
  t.type(await services(b).ping.ping(b.connection(a.peer)!.remotePeer), 'number')
  t.equal((await services(b).identify.identify(b.connection(a.peer)!)).peerId.toString(), a.peer)
})

t.test('every stream of a protocol is handled once', async t => {
  const [a, b] = await pair(t)
  let handled = 0
  await b.handle('/test/once/1.0.0', stream => {
    handled++
    void stream.close()
  })
  for (let i = 1; i <= 5; i++) {
    const stream = await a.openStream(b.peer, '/test/once/1.0.0')
    await stream.close()
    await until(() => handled >= i, `stream ${i} is handled`)
  }
  t.equal(handled, 5)
})

t.test('a member of another mesh is refused, and both sides learn why', async t => {
  const [a, b] = [await host(t, newAuthority()), await host(t, newAuthority())]
  const refused: string[] = []
  a.onRefused((peer, error, direction) => refused.push(`${direction} ${peer} ${error.message}`))
  const error = await failure(b.connect(a.peer, a.addresses()))
  t.match(error, {
    name: 'AdmissionError',
    message: new RegExp(`refused this node: mesh ${b.authority.mesh} was asked for, this is mesh ${a.authority.mesh}`)
  })
  await until(() => refused.length > 0, 'the listener is notified')
  t.match(refused[0], new RegExp(`^inbound ${b.peer} mesh ${b.authority.mesh} was asked for`))
  t.same([a.peers(), b.peers()], [[], []])
})

t.test('both the dialer and the listener refuse a forged certificate', async t => {
  const real = newAuthority()
  const a = await host(t, real)
  // It claims to belong to the same mesh, and presents a certificate that it issued itself.
  const impostor = { ...newAuthority(), mesh: real.mesh }
  const b = await host(t, impostor)
  t.match(await failure(b.connect(a.peer, a.addresses())), { name: 'AdmissionError' })
  t.match(await failure(a.connect(b.peer, b.addresses())), { name: 'AdmissionError' })
  t.same([a.peers(), b.peers()], [[], []])
})

t.test('a joiner with an invite gets its certificate from the first member it reaches', async t => {
  const founder = newAuthority()
  const member = await host(t, admittedBy(founder))
  const invite = parseInvite(founder.invite([]), Date.now())
  const joiner = await host(t, createAuthority({ identity: createIdentity(), mesh: invite.mesh, invite }))
  t.equal(joiner.authority.chain(), undefined)
  await joiner.connect(member.peer, member.addresses())
  t.equal(joiner.authority.chain()!.leaf.issuer, member.peer)
  await until(() => member.connection(joiner.peer) !== undefined, 'the member has it too')
})

t.test('a node that is still joining refuses other joiners temporarily', async t => {
  const founder = newAuthority()
  const invite = parseInvite(founder.invite([]), Date.now())
  const joining = await host(t, createAuthority({ identity: createIdentity(), mesh: invite.mesh, invite }))
  const member = await host(t, founder)
  t.match(await failure(member.connect(joining.peer, joining.addresses())), { name: 'UnreachableError', message: /still joining/ })
})

t.test('nodes and trainers of its mesh admit a trainer, and recognize it as one', async t => {
  const node = newAuthority()
  const make = () => {
    const identity = createIdentity()
    return host(t, savedAuthority(identity, node.mesh, node.certifyTrainer(identity.peer)))
  }
  const [a, b, n] = [await make(), await make(), await host(t, admittedBy(node))]
  await a.connect(b.peer, b.addresses())
  await a.connect(n.peer, n.addresses())
  await until(() => n.certificate(a.peer) !== undefined && b.certificate(a.peer) !== undefined, 'both know the trainer')
  t.equal(n.certificate(a.peer)!.leaf.role, 'trainer')
  t.equal(a.certificate(b.peer)!.leaf.issuer, node.identity.peer)
  const control = await createControl({ host: n })
  control.handle('/test/echo/1.0.0', request => request)
  const asker = await createControl({ host: a })
  await t.rejects(asker.request(n.peer, '/test/echo/1.0.0', new Uint8Array(1), { deadline: 20_000 }), {
    name: /OutcomeUnknownError|NotDeliveredError/
  })
  t.match(await failure((await host(t, newAuthority())).connect(a.peer, a.addresses())), { name: 'AdmissionError' })
})

t.test('a silent connection is closed after a timeout, even before the Noise handshake', async t => {
  const member = await host(t, newAuthority(), { limits: { time: 300 } })
  const { host: ip, port } = socketOf(member)
  const silent = net.connect(port, ip)
  silent.on('error', () => {})
  let closed = false
  silent.on('close', () => {
    closed = true
  })
  silent.resume()
  const node = await stranger(t)
  const connection = await node.dial(addressOf(member))
  await until(() => closed && connection.status !== 'open', 'both are closed')
  t.pass()
})

t.test('a connection that sends too much before admission is closed', async t => {
  const member = await host(t, newAuthority(), { limits: { bytes: 20_000, time: 60_000 } })
  const { host: ip, port } = socketOf(member)
  const socket = net.connect(port, ip)
  let closed = false
  socket.on('error', () => {})
  socket.on('close', () => {
    closed = true
  })
  socket.resume()
  // This runs the Noise negotiation up to a length prefix, and then sends filler.
  const node = await stranger(t)
  const connection = await node.dial(addressOf(member))
  const stream = await connection.newStream(ADMISSION_PROTOCOL)
  try {
    for (let i = 0; i < 100; i++) stream.send(new Uint8Array(1000).fill(0xff))
  } catch {
    // The connection has already been reset.
  }
  await until(() => connection.status !== 'open', 'the connection is closed')
  // This handshake message never completes, so only the limit can end it.
  socket.write(Buffer.from('\x13/multistream/1.0.0\n\x07/noise\n\xff\xff', 'latin1'))
  for (let i = 0; i < 50 && !closed; i++) socket.write(new Uint8Array(1000).fill(0x41))
  await until(() => closed, 'the raw one is closed')
  t.same(member.peers(), [])
})

t.test('the number of connections that await admission is limited, and silent ones are evicted for a member', async t => {
  const founder = newAuthority()
  const member = await host(t, founder, { limits: { connections: 4, time: 60_000 } })
  const { host: ip, port } = socketOf(member)
  const sockets = Array.from({ length: 12 }, () => net.connect(port, ip))
  t.teardown(() => sockets.forEach(socket => void socket.destroy()))
  let closed = 0
  for (const socket of sockets) {
    socket.on('error', () => {})
    socket.on('close', () => {
      closed++
    })
    socket.resume()
  }
  await until(() => closed === 8, 'those over the limit are closed')
  const other = await host(t, admittedBy(founder))
  await other.connect(member.peer, member.addresses())
  t.equal(closed, 9)
})

t.test('admission withstands malformed input from a peer', async t => {
  const member = await host(t, newAuthority())
  const big = new Uint8Array(11_000)
  const hello = { mesh: member.authority.mesh, time: Date.now() }
  const messages = [
    new Uint8Array(0),
    new Uint8Array([255, 255, 255]),
    Hello.encode(hello),
    Hello.encode({ mesh: 'x'.repeat(5000) }),
    Hello.encode({ ...hello, certificate: big }),
    Hello.encode({ ...hello, grant: big, proof: big }),
    Hello.encode({ ...hello, certificate: new Uint8Array(9000).fill(0x81) }),
    Hello.encode({ ...hello, grant: new Uint8Array([0x83, 0x40, 0x40, 0x40]), proof: new Uint8Array(64) })
  ]
  for (const message of messages) {
    const node = await stranger(t)
    const stream = await node.dialProtocol(addressOf(member), ADMISSION_PROTOCOL)
    const lp = lpStream(stream)
    await lp.write(message)
    const reply = await lp.read({ signal: AbortSignal.timeout(20_000) }).catch(() => undefined)
    if (reply !== undefined) t.equal(Verdict.decode(reply.subarray()).accepted, false)
    await until(() => node.getConnections().length === 0, 'the connection is closed')
  }
  t.same(member.peers(), [])
})

function socketOf(host: Host): { host: string; port: number } {
  const [, , ip, , port] = host.addresses()[0]!.split('/')
  return { host: ip!, port: Number(port) }
}

t.test('connecting to a member that is closer to the root gives a shorter chain', async t => {
  const founder = newAuthority()
  let far = founder
  for (let i = 0; i < 4; i++) far = admittedBy(far)
  const [a, b] = [await host(t, founder), await host(t, far)]
  await b.connect(a.peer, a.addresses())
  t.equal(b.authority.chain()!.links.length, 2)
  t.equal(founder.verify(b.authority.chain()!.bytes, b.peer).leaf.peer, b.peer)
})

t.test('a peer that connects while a node is starting waits until the node can answer', async t => {
  const founder = newAuthority()
  const ready = Promise.withResolvers<void>()
  const a = await host(t, founder, { hold: ready.promise })
  const b = await host(t, admittedBy(founder))
  let connected = false
  const connecting = b.connect(a.peer, a.addresses()).then(() => {
    connected = true
  })
  await until(() => a.libp2p.getConnections().length === 1, 'the connection is there')
  t.equal(connected, false)
  ready.resolve()
  await connecting
  t.equal(connected, true)

  const never = await host(t, admittedBy(founder), { hold: new Promise(() => {}), limits: { time: 200 } })
  t.match(await failure(b.connect(never.peer, never.addresses())), { name: 'UnreachableError', retryable: true })
})
