import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { RetrySchedule } from '../../../mesh/bulk/channel/retry-core.ts'
import { type FastTransport, TransportUpgrade } from '../../../mesh/bulk/channel/transport-upgrade.ts'
import { allowedFabrics, availableTransports, type FabricChoice, trustedChoices } from '../../../mesh/bulk/index.ts'
import type { RingEvents, RingLink } from '../../../mesh/bulk/transports/ring-link.ts'
import { createShmTransport } from '../../../mesh/bulk/transports/shm.ts'
import type { Fabric } from '../../../mesh/capabilities/index.ts'
import { testSeed } from '../../seed.ts'
import { boarded, createPair, pattern, until } from './hosts.ts'
import { channelPair } from './memory-pipe.ts'

const here = createShmTransport()
const skip = 'absent' in here && `no shared memory here: ${here.absent}`

function shm(identity?: string): FastTransport {
  const way = createShmTransport(identity, 1 << 20)
  if ('absent' in way) throw new Error(way.absent)
  // A busy machine needs a generous timeout.
  return { ...way, limit: 120_000 }
}

/** A transport whose links break when `broken` says so, either before or after the requested operation. */
function brittle(way: FastTransport, broken: (call: string) => boolean): FastTransport {
  return {
    ...way,
    async begin(peer, first) {
      const attempt = await way.begin(peer, first)
      return {
        details: attempt.details,
        abandon: () => attempt.abandon(),
        async complete(theirs, signal) {
          const link = await attempt.complete(theirs, signal)
          if (broken('complete')) throw new Error('the probe failed')
          return new BrittleLink(link, broken)
        }
      }
    }
  }
}

class BrittleLink implements RingLink {
  readonly out: Uint8Array
  readonly in: Uint8Array
  readonly #link: RingLink
  readonly #broken: (call: string) => boolean

  constructor(link: RingLink, broken: (call: string) => boolean) {
    this.#link = link
    this.#broken = broken
    this.out = link.out
    this.in = link.in
  }

  #check(call: string): void {
    if (this.#broken(call)) throw new Error(`the link broke in ${call}`)
  }

  start(events: RingEvents): void {
    this.#link.start(events)
  }

  publish(head: number): void {
    this.#check('before publish')
    this.#link.publish(head)
    this.#check('after publish')
  }

  consume(position: number): void {
    this.#link.consume(position)
    this.#check('consume')
  }

  peerHead(): number {
    return this.#link.peerHead()
  }

  peerConsumed(): number {
    return this.#link.peerConsumed()
  }

  starve(yes: boolean): void {
    this.#link.starve(yes)
  }

  lend(): object {
    return this.#link.lend()
  }

  close(): void {
    this.#broken('close')
    this.#link.close()
  }
}

interface Checks {
  equal(a: unknown, b: unknown, says: string): boolean
  same(a: unknown, b: unknown, says: string): boolean
}

/** Sends transfers in both directions and numbered messages concurrently, and checks all of them. */
async function exercise(t: Checks, pair: Awaited<ReturnType<typeof createPair>>, sizes: number[], round: number): Promise<void> {
  const got: [number[], number[]] = [[], []]
  const stop = [pair.left, pair.right].map((channel, side) =>
    channel.onMessage(body => got[side].push(new DataView(body.buffer, body.byteOffset).getUint32(0)))
  )
  const work: Promise<void>[] = []
  for (const [i, size] of sizes.entries()) {
    for (const [from, to, way] of [
      [pair.left, pair.right, 'lr'],
      [pair.right, pair.left, 'rl']
    ] as const) {
      const id = `${round}.${i}.${way}`
      const sent = pattern(size, i + round * 100)
      const into = new Uint8Array(size)
      work.push(
        from.send(id, sent),
        to.receive(id, into).then(() => void t.equal(Buffer.compare(into, sent), 0, `transfer ${id} of ${size} bytes is whole`))
      )
      const body = new Uint8Array(4)
      new DataView(body.buffer).setUint32(0, i)
      from.message(body)
    }
  }
  await Promise.all(work)
  await until(() => got[0].length === sizes.length && got[1].length === sizes.length)
  for (const messages of got)
    t.same(
      messages,
      sizes.map((_, i) => i),
      'messages came once, in order'
    )
  for (const callback of stop) callback()
}

t.test('two trainers on one host upgrade to shared memory, and all kinds of transfers arrive', { skip }, async t => {
  const fails: string[] = []
  const pair = await createPair({ transports: [shm()], onTransportChange: (_peer, _kind, reason) => reason && fails.push(reason.message) })
  t.teardown(() => pair.stop())
  await boarded(pair, 'shm', fails)
  t.equal(pair.left.encryption, 'none')
  await exercise(t, pair, [0, 1, 7, 4096, 262_043, 262_044, 262_045, 1_000_003, 5_000_000], 1)
  // This transfer is larger than the ring, and nothing else is sent meanwhile.
  const sent = pattern(9_000_000, 3)
  const into = new Uint8Array(sent.length)
  await Promise.all([pair.right.receive('large', into), pair.left.send('large', sent)])
  t.equal(Buffer.compare(into, sent), 0)
  t.ok(pair.left.statistics.bytesSent > sent.length, 'what went by shared memory is counted')
})

t.test('messages queued before a close arrive over shared memory', { skip }, async t => {
  const pair = await createPair({ transports: [shm()] })
  t.teardown(() => pair.stop())
  await until(() => pair.left.kind === 'shm')
  let count = 0
  pair.right.onMessage(() => count++)
  for (let i = 0; i < 100; i++) pair.left.message(new Uint8Array(1000))
  const closed = new Promise<Error | undefined>(resolve => pair.right.onClose(resolve))
  await pair.left.close()
  t.equal(await closed, undefined)
  t.equal(count, 100)
})

t.test('trainers on different hosts stay on the stream, as do those configured to', { skip }, async t => {
  const [pair, plain] = await Promise.all([createPair({ transports: [shm('a')] }), createPair({ transports: [] })])
  t.teardown(() => Promise.all([pair.stop(), plain.stop()]))
  const other = shm('b')
  t.notOk(shm('a').suits(other.proposal))
  await exercise(t, plain, [1000, 300_000], 1)
  t.equal(plain.left.kind, 'stream')
})

t.test('wherever shared memory breaks, a transfer continues on the stream from the first unconsumed frame', { skip }, async t => {
  const seed = testSeed()
  t.comment('seed', seed)
  const rng = createRng(seed)
  for (const call of ['complete', 'before publish', 'after publish', 'consume']) {
    for (let round = 0; round < 2; round++) {
      // The exercise makes more calls of each kind than this.
      let calls = call === 'complete' ? 0 : rng.int(10)
      let side = 0
      const fails: string[] = []
      const way = brittle(shm(), at => at === call && calls-- === 0)
      const pair = await createPair({
        transports: [way],
        onTransportChange: (_peer, kind, reason) => {
          if (reason) fails.push(`${side++} ${kind} ${reason.message}`)
        }
      })
      try {
        // Otherwise the stream may carry so much that the link gets too few calls to break.
        if (call !== 'complete') await boarded(pair, 'shm', fails)
        await exercise(t, pair, [400_000, 3_000_000, 17, 0, 2_000_000], 1)
        await until(() => fails.length === 2)
        t.match(fails[0], call === 'complete' ? /probe failed/ : /the link broke/)
        t.match(fails[1], /abandoned shm/)
        await exercise(t, pair, [100_000], 2)
        t.same([pair.left.kind, pair.right.kind], ['stream', 'stream'])
        t.equal(pair.left.statistics.transfersSent, 6, 'each transfer counts once')
        t.equal(pair.right.statistics.transfersReceived, 6)
      } finally {
        await pair.stop()
      }
    }
  }
})

t.test('a side whose link has failed keeps its memory until the peer has learned of the failure', { skip }, async t => {
  const events: string[] = []
  const way = shm()
  const begin: FastTransport['begin'] = async (peer, first) => {
    const attempt = await way.begin(peer, first)
    if (!first) return attempt
    const abandon = () => {
      events.push('freed')
      attempt.abandon()
    }
    return { details: attempt.details, abandon, complete: () => Promise.reject(new Error('the probe failed')) }
  }
  const pair = await createPair({
    transports: [{ ...way, begin }],
    onTransportChange: (_peer, _kind, reason) => reason && events.push(reason.message)
  })
  t.teardown(() => pair.stop())
  await until(() => events.length === 3)
  t.match(events, [/probe failed/, /abandoned shm/, 'freed'])
})

t.test('if one transport fails, the next is used', { skip }, async t => {
  let calls = 5
  const pair = await createPair({
    transports: [brittle(shm(), at => at === 'before publish' && calls-- === 0), { ...shm(), kind: 'rdma' }]
  })
  t.teardown(() => pair.stop())
  await boarded(pair, 'shm', [])
  await exercise(t, pair, [2_000_000, 1_000_000], 1)
  await until(() => pair.left.kind === 'rdma' && pair.right.kind === 'rdma')
  await exercise(t, pair, [2_000_000], 2)
})

/** A pair whose shared memory stands in for RDMA. It counts the links that each side has created and still has open. */
async function renewable(broken: (made: number) => boolean = () => false) {
  const links = { open: 0, made: 0 }
  const fails: string[] = []
  const way = brittle(shm(), call => {
    if (call === 'close') links.open--
    if (call !== 'complete') return false
    if (broken(++links.made)) return true
    links.open++
    return false
  })
  const pair = await createPair({
    transports: [{ ...way, kind: 'rdma' }],
    onTransportChange: (_peer, _kind, reason) => reason && fails.push(reason.message)
  })
  await boarded(pair, 'rdma', fails)
  return { pair, links, fails }
}

t.test('either or both sides can recreate links at any point of a transfer without losing data', { skip }, async t => {
  const seed = testSeed()
  t.comment('seed', seed)
  const rng = createRng(seed)
  const { pair, links, fails } = await renewable()
  t.teardown(() => pair.stop())
  for (let round = 1; round <= 9; round++) {
    const { made } = links
    const work = exercise(t, pair, [400_000, 2_000_000, 17, 0], round)
    for (const { endpoint } of [[pair.a], [pair.b], [pair.a, pair.b]][round % 3]!) {
      for (let turns = rng.int(6); turns > 0; turns--) await new Promise(resolve => setImmediate(resolve))
      endpoint.renew()
    }
    await work
    await until(() => links.made >= made + 2)
    await boarded(pair, 'rdma', fails)
    t.equal(links.open, 2, 'those from before are closed')
  }
  t.same(fails, [])
  t.same([pair.left.statistics.transfersReceived, pair.right.statistics.transfersReceived], [36, 36])
})

t.test('a link that cannot be recreated is tried once more', { skip }, async t => {
  const [once, never] = await Promise.all([renewable(made => made === 3), renewable(made => made > 2)])
  t.teardown(() => Promise.all([once.pair.stop(), never.pair.stop()]))
  for (const { pair } of [once, never]) pair.a.endpoint.renew()
  await boarded(once.pair, 'rdma', once.fails)
  t.ok(once.links.made > 3)
  await until(() => never.fails.length > 0)
  await exercise(t, never.pair, [100_000], 1)
  t.same([never.pair.left.kind, never.links.open], ['stream', 0])
  t.ok(never.links.made <= 6, 'and no third')
})

/** A pair whose stand-in for RDMA has worked, and then fails until `fabric.isDown` is cleared. */
async function interrupted() {
  const fabric = { isDown: false, links: 0 }
  const fails: string[] = []
  const way = brittle(shm(), call => {
    if (call === 'complete') fabric.links++
    return fabric.isDown
  })
  const pair = await createPair(
    {
      transports: [{ ...way, kind: 'rdma', retryAfterMs: 5 }],
      onTransportChange: (_peer, _kind, reason) => reason && fails.push(reason.message)
    },
    { transports: [{ ...way, kind: 'rdma', retryAfterMs: 5 }] }
  )
  await boarded(pair, 'rdma', fails)
  fabric.isDown = true
  pair.left.message(new Uint8Array(4))
  await new Promise(resolve => pair.right.onMessage(resolve))
  return { pair, fabric, fails }
}

t.test('RDMA returns during transfers, and its failed retries are not reported', { skip }, async t => {
  const { pair, fabric, fails } = await interrupted()
  t.teardown(() => pair.stop())
  await until(() => fabric.links > 2)
  fabric.isDown = false
  for (let round = 1; pair.left.kind !== 'rdma' || pair.right.kind !== 'rdma'; round++) await exercise(t, pair, [2_000_000, 17], round)
  await exercise(t, pair, [2_000_000], 0)
  t.equal(fails.length, 1)
})

t.test('a channel stays on its stream while either side negotiates data connections', { skip }, async t => {
  const { pair, fabric } = await interrupted()
  t.teardown(() => pair.stop())
  const negotiated = new AbortController()
  t.equal(await pair.a.endpoint.extraLinks(pair.b.peer)!.open(1, new AbortController().signal, negotiated.signal), undefined)
  fabric.isDown = false
  const { links } = fabric
  await until(() => fabric.links > links + 2 || pair.a.endpoint.lanes(pair.b.peer) === undefined)
  t.ok(pair.a.endpoint.lanes(pair.b.peer))
  t.same([pair.left.kind, pair.right.kind], ['stream', 'stream'])
  negotiated.abort()
  await boarded(pair, 'rdma', [])
})

t.test('a channel on half of its rails returns to all, during transfers, and its extra link says so', { skip }, async t => {
  const port = { isDown: false, refused: 0 }
  const all = brittle(shm(), call => {
    if (port.isDown && call === 'complete') port.refused++
    return port.isDown
  })
  const half: FastTransport = { ...shm(), kind: 'rdma', retryAfterMs: 5 }
  const transports: FastTransport[] = [{ ...all, kind: 'rdma', retryAfterMs: 5, fallbacks: () => [half] }]
  const pair = await createPair({ transports }, { transports })
  t.teardown(() => pair.stop())
  await boarded(pair, 'rdma', [])
  port.isDown = true
  await exercise(t, pair, [1000], 0)
  await until(() => port.refused > 0 && pair.left.kind === 'rdma' && pair.right.kind === 'rdma')

  const negotiated = new AbortController()
  const factories = [pair.a.endpoint.extraLinks(pair.b.peer)!, pair.b.endpoint.extraLinks(pair.a.peer)!]
  const links = await Promise.all(factories.map(factory => factory.open(1, new AbortController().signal, negotiated.signal)))
  for (const extra of links) t.teardown(() => extra!.link.close())
  const outdated = () => links.map(extra => extra!.isOutdated())
  t.same(outdated(), [false, false], 'a failed retry leaves the channel on the half that works')
  port.isDown = false
  negotiated.abort()
  for (let round = 1; outdated().includes(false); round++) await exercise(t, pair, [2_000_000, 17], round)
  t.same([pair.left.kind, pair.right.kind], ['rdma', 'rdma'])
})

t.test('retries slow down to one an hour, start over after a good hour, and end if the transport has never worked', async t => {
  const [flapping, never] = [new RetrySchedule(), new RetrySchedule()]
  const minutes = [1, 1, 1, 1, 1, 1, 60].map(lasted => {
    flapping.works(0)
    return flapping.failed(lasted * 60_000, 30_000)! / 60_000
  })
  t.same(minutes, [0.5, 2, 8, 32, 60, 60, 0.5])
  t.same(
    [0, 1, 2].map(now => never.failed(now, 1)),
    [1, 4, undefined]
  )
})

t.test('a peer that does not release its link loses the channel, and the link is closed', { skip }, async t => {
  const { leftWire: left, rightWire: right } = channelPair()
  const calls: string[] = []
  const way = {
    ...brittle(shm(), call => {
      calls.push(call)
      return false
    }),
    kind: 'rdma' as const
  }
  const sides = [left, right].map((wire, i) => new TransportUpgrade({ wire, peer: 'p', first: i === 0, transports: [way], onChange() {} }))
  for (const [i, wire] of [left, right].entries()) wire.onEnd(() => sides[i]!.end())
  await until(() => left.ringKind === 'rdma' && right.ringKind === 'rdma')
  right.onUpgradeFrame = () => {}
  Object.assign(way, { limit: 10 })
  let why: Error | undefined
  left.onEnd(error => {
    why = error
  })
  sides[0]!.renew()
  await until(() => left.ended)
  t.match(why, { name: 'UnreachableError', message: /did not leave rdma within/ })
  t.ok(calls.includes('close'))
})

t.test('a shared-memory link is kept, because no peer writes to this side of it', { skip }, async t => {
  const pair = await createPair({ transports: [shm()] })
  t.teardown(() => pair.stop())
  await boarded(pair, 'shm', [])
  pair.a.endpoint.renew()
  t.equal(pair.left.kind, 'shm')
})

t.test('a transport that is not allowed is not tried', async t => {
  t.same(await availableTransports(['stream']), [])
  t.same(
    (await availableTransports(['shm'])).map(way => way.kind),
    skip ? [] : ['shm']
  )
})

t.test('peers learn the fabrics that the user allows, under the stated name', async t => {
  const found: Fabric[] = [
    { kind: 'roce', device: 'mlx5_0:1', rate: 100 },
    { kind: 'shm', device: 'host' },
    { kind: 'tcp', device: 'tcp' }
  ]
  const kinds = (choices?: FabricChoice[]) => allowedFabrics(found, choices).map(({ kind }) => kind)
  t.same(kinds(), ['shm', 'tcp'], 'RoCE needs consent')
  t.same(kinds(trustedChoices(found)), ['roce', 'shm', 'tcp'])
  t.match(allowedFabrics([{ kind: 'infiniband', device: 'mlx5_1:1' }], undefined), [{ kind: 'infiniband' }])
  t.same(kinds(['stream']), ['tcp'])
  t.same(kinds(['shm']), ['shm', 'tcp'])
  t.same(kinds(['rdma']), ['roce', 'tcp'])
  t.same(kinds(['infiniband', 'shm']), ['infiniband', 'shm', 'tcp'])
})
