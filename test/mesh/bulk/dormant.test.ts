import t, { type Test } from 'tap'
import type { FastTransport } from '../../../mesh/bulk/channel/transport-upgrade.ts'
import { createShmTransport } from '../../../mesh/bulk/transports/shm.ts'
import { createTrainer, pattern, until } from './hosts.ts'

const shm = createShmTransport(undefined, 1 << 20)
const skip = 'absent' in shm && `no shared memory here: ${shm.absent}`

/** Connects two trainers. Shared memory stands in for RDMA, and `made.links` counts the ends of its links. */
async function connect(t: Test, { hasRdma = true, dormant = [true, true] } = {}) {
  const made = { links: 0 }
  const real = shm as FastTransport
  const begin: FastTransport['begin'] = (peer, first) => {
    made.links++
    return real.begin(peer, first)
  }
  const transports: FastTransport[] = hasRdma ? [{ ...real, kind: 'rdma', limit: 120_000, begin }] : []
  const [a, b] = await Promise.all(dormant.map(() => createTrainer({ transports })))
  t.teardown(() => Promise.all([a.stop(), b.stop()]))
  for (const [i, { endpoint }] of [a, b].entries()) endpoint.allow(() => true, { dormant: dormant[i] })
  const left = await a.endpoint.connect(b.peer, b.endpoint.endpoints())
  const right = b.endpoint.channel(a.peer)!
  let id = 0
  async function transfer(bytes: number, [from, to] = [left, right]): Promise<void> {
    const [data, into] = [pattern(bytes, ++id), new Uint8Array(bytes)]
    await Promise.all([from.send(String(id), data), to.receive(String(id), into)])
    t.equal(Buffer.compare(data, into), 0)
  }
  return { a, b, left, right, made, transfer, onRdma: () => until(() => left.kind === 'rdma' && right.kind === 'rdma') }
}

t.test('a dormant channel opens its data connections for its first large transfer', async t => {
  const { left, right, transfer } = await connect(t, { hasRdma: false })
  for (let i = 0; i < 10; i++) await transfer(2048)
  t.same([left.isDormant, right.isDormant, left.encryption], [true, true, 'libp2p'])
  await transfer(1 << 20)
  await until(() => left.encryption === 'lane' && right.encryption === 'lane')
})

t.test('it has RDMA rings only in the generations that use it', { skip }, async t => {
  const { a, b, left, right, made, transfer, onRdma } = await connect(t)
  for (let generation = 0; generation < 3; generation++) {
    await transfer(2048)
    t.equal(made.links, 2 * generation)
    await Promise.all([transfer(100_000), generation > 0 && transfer(100_000, [right, left])])
    await onRdma()
    a.endpoint.renew()
    if (generation > 0) b.endpoint.renew()
    await until(() => left.isDormant && right.isDormant)
  }
})

t.test('an extra link wakes it, also during a renewal', { skip }, async t => {
  const { a, b } = await connect(t)
  const { signal } = new AbortController()
  for (const id of [1, 2]) {
    const links = await Promise.all([a.endpoint.extraLinks(b.peer)!.open(id, signal), b.endpoint.extraLinks(a.peer)!.open(id, signal)])
    t.match(links, [{ kind: 'rdma' }, { kind: 'rdma' }])
    for (const extra of links) extra!.link.close()
    for (const { endpoint } of [a, b]) endpoint.renew()
  }
})

t.test('a transfer that begins during a renewal wakes it again', { skip }, async t => {
  const { a, transfer, onRdma } = await connect(t)
  for (let i = 0; i < 2; i++) {
    await transfer(100_000)
    await onRdma()
    a.endpoint.renew()
  }
})

t.test('a channel is dormant only if both ends ask for that', { skip }, async t => {
  await (await connect(t, { dormant: [true, false] })).onRdma()
  const { left, onRdma } = await connect(t, { dormant: [false, true] })
  await onRdma()
  t.notOk(left.isDormant)
})
