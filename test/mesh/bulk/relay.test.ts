import { randomBytes } from 'node:crypto'
import { once } from 'node:events'
import { type AddressInfo, createServer } from 'node:net'
import { join } from 'node:path'
import { encode } from '@ipld/dag-cbor'
import { multiaddr } from '@multiformats/multiaddr'
import t, { type Test } from 'tap'
import { MalformedError, silentLogger } from '../../../common/index.ts'
import { writeKeyFile } from '../../../mesh/admission/index.ts'
import { createBulkEndpoint } from '../../../mesh/bulk/index.ts'
import type { Host } from '../../../mesh/host.ts'
import { createIdentity, HolePuncher, type RelayLimits } from '../../../mesh/index.ts'
import { isTranslated } from '../../../mesh/own-addresses.ts'
import { decodeAddress, encodeAddress } from '../../../mesh/relay/punch-messages.ts'
import { admittedBy, failure, folder, host, newAuthority, node, recorder, together, until } from '../fixtures.ts'

/** Returns the addresses of a server that closes every connection, as the router of a host behind NAT might. */
async function closedDoor(t: Test): Promise<string[]> {
  const server = createServer(socket => socket.destroy()).listen(0, '127.0.0.1')
  t.teardown(() => server.close())
  await once(server, 'listening')
  return [`/ip4/127.0.0.1/tcp/${(server.address() as AddressInfo).port}`]
}

/** Starts a relay. `member` starts a host that is connected to it. */
async function withRelay(t: Test, limits: RelayLimits = {}) {
  const founder = newAuthority()
  const relay = await host(t, founder, { relay: limits })
  const relaysOf = () => [{ peer: relay.peer, addresses: relay.addresses() }]
  const member = async () => {
    const made = await host(t, admittedBy(founder), { relaysOf })
    await made.connect(relay.peer, relay.addresses())
    await until(() => relay.connection(made.peer) !== undefined, 'the relay has admitted the host')
    return made
  }
  return { relay, relaysOf, member, door: await closedDoor(t) }
}

function endpointOn(t: Test, host: Host, puncher?: HolePuncher) {
  const endpoint = createBulkEndpoint(host.libp2p, { admitted: host.admission, fallback: host.fallback, puncher })
  endpoint.allow(() => true)
  t.teardown(() => endpoint.close())
  return endpoint
}

for (const limits of [{}, { bytesPerSecond: 12e6 }]) {
  t.test(`a relayed channel carries several windows of data both ways, with the limits ${JSON.stringify(limits)}`, async t => {
    const { member, door } = await withRelay(t, limits)
    const [a, b] = [await member(), await member()]
    const [ours, theirs] = [endpointOn(t, a), endpointOn(t, b)]
    const channels = await Promise.all([ours.connect(b.peer, door), theirs.connect(a.peer, door)])
    t.same([ours.isRelayed(b.peer), theirs.isRelayed(a.peer), ours.lanes(b.peer)], [true, true, undefined])
    const sent = randomBytes(3e6)
    const received = channels.map(() => Buffer.alloc(sent.length))
    const started = performance.now()
    await Promise.all(channels.flatMap((channel, i) => [channel.receive('x', received[i]!), channel.send('x', sent)]))
    t.ok(received.every(bytes => bytes.equals(sent)))
    // This is a lower bound, so a busy machine cannot break it. The relay may pass 100 ms' worth at once.
    if (limits.bytesPerSecond) t.ok(performance.now() - started >= 400, 'the relay keeps to its rate')
  })
}

t.test('a channel is direct if either side can dial, whichever has the lower id and dials first', async t => {
  const { member, door } = await withRelay(t)
  for (const order of [1, -1]) {
    const [hidden, open] = [await member(), await member()].sort((a, b) => (a.peer < b.peer ? order : -order)) as [Host, Host]
    const log = recorder()
    const inside = endpointOn(t, hidden, await HolePuncher.start(hidden, log))
    const outside = endpointOn(t, open, await HolePuncher.start(open, log))
    const inwards = outside.connect(hidden.peer, door)
    await until(() => hidden.libp2p.getConnections().some(c => c.streams.some(s => s.protocol?.includes('punch'))), 'a relayed stream')
    await Promise.all([inwards, inside.connect(open.peer, open.addresses())])
    t.same([inside.isRelayed(open.peer), outside.isRelayed(hidden.peer)], [false, false])
    t.same(log.lines, [], 'no punch was tried')
  }
})

t.test('a channel stays relayed if the peer cannot punch, or if the punch fails', async t => {
  const { relay, member, door } = await withRelay(t)
  const [a, older, b] = [await member(), await member(), await member()]
  const log = recorder()
  const ours = endpointOn(t, a, await HolePuncher.start(a, log))
  // On the loopback interface, each attempt is refused before the other side can make its own.
  const others = [
    { peer: older.peer, endpoint: endpointOn(t, older), reason: 'Protocol selection failed' },
    { peer: b.peer, endpoint: endpointOn(t, b, await HolePuncher.start(b, silentLogger)), reason: 'no connection got through the NATs' }
  ]
  // A peer answers only once a dial of its own has failed.
  for (const other of [older, b]) await other.connect(a.peer, door).then(connection => connection.close())
  for (const { peer, endpoint, reason } of others) {
    await ours.connect(peer, door)
    t.same([ours.isRelayed(peer), endpoint.isRelayed(a.peer)], [true, true])
    t.match(log.lines.splice(0), [`info hole punching to ${peer} failed: ${reason}`])
  }
  await until(() => relay.libp2p.getConnections().length === 3, 'the connections to the introducer are closed')
})

t.test('an introducer reports an address to members only', async t => {
  const { relay, member } = await withRelay(t)
  const observedBy = async (asker: Host) => {
    const { connection, port } = await asker.sharedPorts.reserve(multiaddr(relay.addresses()[0]), AbortSignal.timeout(60_000))
    await asker.admission(connection).catch(() => {})
    return { observed: (await asker.observedAddress(connection))?.toString(), port }
  }
  const { observed, port } = await observedBy(await member())
  t.match(observed, `/ip4/127.0.0.1/tcp/${port}`)
  t.equal((await observedBy(await host(t, newAuthority()))).observed, undefined)
})

t.test('a peer can ask for a punch only to an IP address, and under its own id', async t => {
  const [peer, other] = [createIdentity().peer, createIdentity().peer]
  for (const address of ['/ip4/203.0.113.9/tcp/40000', '/ip6/2001:db8::9/tcp/1']) {
    t.equal(decodeAddress(encodeAddress(multiaddr(`${address}/p2p/${other}`)), peer).toString(), `${address}/p2p/${peer}`)
  }
  const invalid = [
    { ip: 'example.com', port: 1 },
    { ip: '203.0.113.9/tcp/1', port: 1 },
    { ip: '203.0.113.9', port: 0 },
    { ip: '203.0.113.9', port: 65_536 },
    {}
  ]
  for (const message of invalid) t.throws(() => decodeAddress(encode(message), peer), MalformedError)
})

t.test('a relay keeps to its number of connections, and serves members only', async t => {
  const { relay, relaysOf, member, door } = await withRelay(t, { connections: 1 })
  const [a, b, c] = [await member(), await member(), await member()]
  await a.connect(b.peer, door)
  t.equal(a.relayOf(b.peer), relay.peer)
  t.match((await failure(c.connect(b.peer, door))).message, /the relay is full; raise its --relay-connections/)
  await a.disconnect(b.peer)
  await until(() => c.connect(b.peer, door).then(Boolean, () => false), 'the relay has room again')

  await c.disconnect(b.peer)
  const stranger = await host(t, newAuthority(), { relaysOf })
  t.match((await failure(stranger.connect(b.peer, door))).message, /none of its relays connects to it .*mesh/)
  t.equal(b.connection(stranger.peer), undefined)
})

t.test('nodes use only members that relay, and replace a relayed link with a direct one', async t => {
  const keyFile = join(folder(t), 'key')
  writeKeyFile(keyFile)
  const unwilling = await node(t, { keyFile, relay: false })
  const peers = unwilling.mesh.addresses()
  const hidden = { keyFile, peers, listen: [], announce: await closedDoor(t), behindNat: true }
  const [a, b] = [await node(t, hidden), await node(t, hidden)]
  await until(() => a.mesh.problems().some(line => line.includes('no member relays between them')), 'the missing relay is reported')

  const relay = await node(t, { keyFile, peers })
  await together(unwilling, relay, a, b)
  t.same([a.mesh.host.relayOf(b.mesh.peer), a.mesh.host.relayOf(relay.mesh.peer), a.mesh.problems()], [relay.mesh.peer, undefined, []])
  t.equal(relay.mesh.capabilities(relay.mesh.peer)?.relays, undefined, 'a node that is not behind NAT publishes no relays')
  b.mesh.handle('/test/echo/1.0.0', async bytes => bytes)
  const ask = () => a.mesh.request(b.mesh.peer, '/test/echo/1.0.0', Uint8Array.of(7))
  t.same([...(await ask())], [7])

  await (b.mesh.host.libp2p as any).components.transportManager.listen([multiaddr('/ip4/127.0.0.1/tcp/0')])
  await a.mesh.host.connect(b.mesh.peer, b.mesh.host.listening(), { direct: true })
  await until(() => a.mesh.host.libp2p.getConnections().every(connection => connection.direct), 'the relayed connection is closed')
  t.same([...(await ask())], [7])
})

t.test('an address is translated unless it belongs to this machine', async t => {
  const addresses = ['/ip4/127.0.0.2/tcp/1', '/ip6/::1/tcp/1', '/ip4/203.0.113.9/tcp/1', '/ip6/2001:db8::9/tcp/1']
  t.same(
    addresses.map(address => isTranslated(multiaddr(address))),
    [false, false, true, true]
  )
})
