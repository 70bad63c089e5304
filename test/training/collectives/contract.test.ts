// The contract of `Collective`, on real endpoints in one process: every implementation gives the bits that the algorithm prescribes.
import t, { type Test } from 'tap'
import { type Clock, silentLogger } from '../../../common/index.ts'
import { availableTransports, type BulkEndpointOptions, type DataConnectionFactory } from '../../../mesh/bulk/index.ts'
import { OFFER_BYTES } from '../../../mesh/bulk/transports/tcp/data-connection.ts'
import { tcpAllreduceAvailable } from '../../../native/index.ts'
import { NativeBackend } from '../../../training/collectives/native/allreduce.ts'
import { TrafficWatch } from '../../../training/collectives/native/traffic-watch.ts'
import { algorithmNamed, reductionShapeOf, ring } from '../../../training/collectives/schedules.ts'
import { sumOrder } from '../../../training/collectives/shared-memory-core.ts'
import { bytesOf, createArenas, TAIL } from '../../../training/engines/arenas.ts'
import { ManualClock } from '../../manual-clock.ts'
import { createTrainer, type Trainer, until } from '../../mesh/bulk/hosts.ts'
import { seeded } from '../../native/cases.ts'
import { addUp } from '../strategies/add-up.ts'
import { joinRank, type RankInit } from './rank.ts'

const { seed, rng } = seeded()
const skip = !tcpAllreduceAvailable && 'no native layer'
/** Each of five ranks has a slice that is long enough for two stripes. */
const size = 164_000 + rng.int(1000)
const length = size + TAIL
const contributions = Array.from({ length: 5 }, () => Float32Array.from({ length }, (_, i) => (rng.float() - 0.5) * (1 << (i % 20))))
/** Time advances only when a test advances it. */
const timers = new Set<() => void>()
const clock: Clock = {
  now: () => 0,
  setTimer(_, callback) {
    timers.add(callback)
    return () => void timers.delete(callback)
  }
}
let generations = 0

t.comment('seed', seed)

async function connected(t: Test, options: BulkEndpointOptions[], dormant = false): Promise<Trainer[]> {
  const trainers = await Promise.all(options.map(own => createTrainer(own)))
  t.teardown(() => Promise.all(trainers.map(trainer => trainer.stop())))
  for (const { endpoint } of trainers) endpoint.allow(() => true, { dormant })
  await Promise.all(trainers.flatMap(a => trainers.map(b => a !== b && a.endpoint.connect(b.peer, b.endpoint.endpoints()))))
  return trainers
}

/** Starts a generation whose ranks are placed two to a node. @param more - returns the settings that differ on a rank */
async function generation(t: Test, trainers: Trainer[], init: Partial<RankInit> = {}, more = (_rank: number): Partial<RankInit> => ({})) {
  const members = trainers.map(({ peer }, rank) => ({ trainer: peer, node: `n${rank >> 1}` }))
  const warnings: string[] = []
  const faults: string[] = []
  const logger = { ...silentLogger, warn: (message: string) => void warnings.push(message) }
  const common = { generation: ++generations, members, clock, logger, ...init }
  const channelBytes = () =>
    trainers.flatMap(a => trainers.map(b => a.endpoint.channel(b.peer)?.statistics.payloadBytesReceived ?? 0)).reduce((a, b) => a + b)
  let tcpBytes = 0
  const ranks = await Promise.all(
    trainers.map(async ({ endpoint }, rank) => {
      const arenas = createArenas({ parameters: size, statistics: 0, optimizer: 0 })
      const observer = {
        sentNatively: (bytes: number) => (tcpBytes += bytes),
        fault: (peer: string, error: Error) => faults.push(`${rank} with ${members.findIndex(m => m.trainer === peer)}: ${error.message}`)
      }
      const joined = await joinRank({ ...common, rank, endpoint, arenas, observer, ...more(rank) })
      t.teardown(() => joined.backend.close())
      return { ...joined, arenas }
    })
  )
  /** Runs two steps. Returns whether every rank had the prescribed bits in both, and how many arrays per step went over each path. */
  async function steps() {
    const expected = contributions.slice(0, ranks.length).map(array => array.slice())
    const algorithm = algorithmNamed(String(init.options?.['algorithm'] ?? 'auto'), reductionShapeOf(members, length))
    addUp(sumOrder(algorithm, ranks.length, length), expected)
    const before = channelBytes()
    let exact = 0
    const running = ranks.map(({ run, arenas: { gradients } }, rank) => {
      let end = length
      return run(2, {
        async compute(_step, from) {
          // A bucket that is read before it is contributed would put NaN into the sum.
          if (end === length) gradients.fill(Number.NaN)
          await new Promise(setImmediate)
          gradients.set(contributions[rank].subarray(from, end), from)
          end = from || length
        },
        apply: () => (exact += Number(Buffer.compare(bytesOf(gradients), bytesOf(expected[0])) === 0))
      })
    })
    await Promise.all(running)
    const arrays = (bytes: number) => Math.round(bytes / (2 * 4 * length))
    return { exact: exact === 2 * ranks.length, channels: arrays(channelBytes() - before), tcp: arrays(tcpBytes) }
  }
  return { ranks, steps, warnings, faults, useChannels: ranks.map(({ backend }) => backend.usesChannels) }
}

t.test('channels, shared memory and native TCP give the same bits with every algorithm, in buckets or at once', { skip }, async t => {
  const trainers = await connected(t, [{}, {}, {}, {}, {}])
  const buckets = [30_000 + rng.int(1000), 1 + rng.int(1000), 0]
  for (const [world, algorithm, arrays] of [
    [2, 'auto', 2],
    [3, 'ring', 4],
    [4, 'halving-doubling', 6],
    [4, 'recursive-doubling', 8],
    [5, 'hierarchical', 8]
  ] as const) {
    for (const [name, init, traffic] of [
      ['channels', { channelsOnly: true }, { channels: arrays, tcp: 0 }],
      ['shared memory', { allowed: true }, { channels: 0, tcp: 0 }],
      ['native TCP', {}, { channels: 0, tcp: arrays }]
    ] as const) {
      const options = { algorithm }
      const { ranks, steps } = await generation(t, trainers.slice(0, world), { ...init, options, ...(world > 2 && { buckets }) })
      t.same(await steps(), { exact: true, ...traffic }, `${algorithm} over ${name}`)
      t.equal(ranks[0].arenas.landing.length > 0, name === 'channels', 'only channels need receive buffers')
    }
  }
})

t.test('nodes that sum in shared memory give the same bits, and only their first ranks use the network', { skip }, async t => {
  const trainers = await connected(t, [{}, {}, {}, {}, {}])
  // The last rank does not share memory, so the other ranks share it only within their nodes.
  const onThreeHosts = (options: object) =>
    generation(t, trainers, { options: { algorithm: 'hierarchical', ...options }, buckets: [20_000, 0] }, rank => ({ allowed: rank < 4 }))
  t.same(await (await onThreeHosts({})).steps(), { exact: true, channels: 0, tcp: 4 })
  t.same(await (await onThreeHosts({ segment: 5000 })).steps(), { exact: true, channels: 4, tcp: 0 }, 'a segment size selects channels')
})

/** Returns an endpoint with some methods replaced. */
function changed(real: RankInit['endpoint'], changes: Partial<RankInit['endpoint']>): Pick<RankInit, 'endpoint'> {
  return {
    endpoint: {
      channel: peer => real.channel(peer),
      lanes: peer => real.lanes(peer),
      extraLinks: peer => real.extraLinks(peer),
      ...changes
    }
  }
}

t.test('rings and TCP carry one native sum', { skip }, async t => {
  const transports = await availableTransports(['shm'])
  const trainers = await connected(t, [{ transports }, { transports }, {}])
  t.same(await (await generation(t, trainers)).steps(), { exact: true, channels: 0, tcp: 4 })
})

t.test('rings that cannot be opened leave the sum to the channels, and after rings that fail it runs over TCP', { skip }, async t => {
  const [shm] = await availableTransports(['shm'])
  let hasMemory = true
  let failLatest = (_error: Error) => {}
  const begin: typeof shm.begin = async (peer, first) => {
    if (!hasMemory) throw new Error('no locked memory')
    const attempt = await shm.begin(peer, first)
    const complete: typeof attempt.complete = async (theirs, signal) => {
      const link = await attempt.complete(theirs, signal)
      const start: typeof link.start = events => {
        failLatest = events.failed
        link.start(events)
      }
      return { ...link, start }
    }
    return { ...attempt, complete }
  }
  const trainers = await connected(t, [{ transports: [{ ...shm, begin }] }, { transports: [shm] }])
  const channel = trainers[1].endpoint.channel(trainers[0].peer)!
  await until(() => channel.kind === 'shm')
  hasMemory = false
  const first = await generation(t, trainers)
  t.match(first.warnings.join(), /over channels: no locked memory/)
  t.same(await first.steps(), { exact: true, channels: 2, tcp: 0 })

  hasMemory = true
  const second = await generation(t, trainers)
  // This rank's data stays in the old rings.
  second.ranks[1].arenas.gradients.fill(Number.NaN)
  void second.ranks[1].run(1, { compute() {}, apply: () => t.fail('there is no sum to apply') })
  failLatest(new Error('the device is gone'))
  for (const timer of [...timers]) if (timers.delete(timer)) timer()
  t.same(second.faults, ['0 with 1: a connection of the native allreduce broke: the device is gone'])
  t.same(await (await generation(t, trainers)).steps(), { exact: true, channels: 0, tcp: 2 })
  t.equal(channel.kind, 'stream')
})

t.test('all ranks use channels if one cannot have data connections', { skip }, async t => {
  for (const options of [
    [{}, {}, { lanes: false }],
    [{ ports: [1, 0] as const }, {}, {}, {}]
  ]) {
    const { steps, useChannels, warnings } = await generation(t, await connected(t, options))
    t.same([useChannels.includes(false), warnings], [false, []])
    t.match(await steps(), { exact: true, tcp: 0 })
  }
})

t.test('a data connection that cannot be opened gives a warning, and no later generation waits for it', { skip }, async t => {
  const cases: [RegExp, Partial<DataConnectionFactory>][] = [
    [/not established within 5 s: open their ports in the firewall/, { connect: () => new Promise(() => {}) }],
    [/port 1 does not answer \(ECONNREFUSED\)/, { offer: async () => Buffer.alloc(OFFER_BYTES, 1).fill(0, 1, 2) }]
  ]
  for (const [warning, fault] of cases) {
    const trainers = await connected(t, [{}, {}, {}])
    const warnings: string[] = []
    const logger = { ...silentLogger, warn: (message: string) => void warnings.push(message) }
    const real = trainers[0].endpoint
    const { endpoint } = changed(real, { lanes: peer => ({ ...real.lanes(peer)!, ...fault }) })
    const joining = generation(t, trainers, { logger }, rank => (rank === 0 ? { endpoint } : {}))
    let joined = false
    void joining.finally(() => (joined = true))
    await until(() => {
      if (fault.connect !== undefined || warnings.length > 0) for (const timer of [...timers]) if (timers.delete(timer)) timer()
      return joined
    })
    const first = await joining
    t.same(first.useChannels, [true, true, true])
    t.match(warnings.join('\n'), warning)
    t.match(await first.steps(), { exact: true })
    const second = await generation(t, trainers)
    t.same([second.useChannels, second.warnings], [[true, true, true], []])
  }
})

t.test('one long link makes all ranks stripe with the same bits, unless one of them cannot', { skip }, async t => {
  const transports = await availableTransports(['shm'])
  const trainers = await connected(t, [{}, {}, { transports }, { transports }])
  /** Only rank 0 sees a long link. @returns the fewest and the most connections from one rank to another, and the warnings */
  async function stripes(world: number, init: Partial<RankInit>, last: { maxConnections?: number } = {}) {
    const opened = new Map<string, number>()
    const { steps, warnings } = await generation(t, trainers.slice(0, world), init, rank => {
      const real = trainers[rank].endpoint
      const { maxConnections = 8 } = rank === world - 1 ? last : {}
      const lanes = (peer: string): DataConnectionFactory => ({
        ...real.lanes(peer)!,
        async connect(offer, signal) {
          const count = (opened.get(rank + peer) ?? 0) + 1
          opened.set(rank + peer, count)
          const connection = await real.lanes(peer)!.connect(offer, signal)
          if (count <= maxConnections) return { ...connection, stripes: rank === 0 ? 2 : 1 }
          connection.socket.destroy()
          throw new Error('too many connections')
        }
      })
      return changed(real, { lanes })
    })
    t.match(await steps(), { exact: true, channels: 0 })
    return [Math.min(...opened.values()), Math.max(...opened.values()), ...warnings]
  }
  t.same(await stripes(3, { buckets: [100_000, 7, 0] }), [2, 2])
  t.same(await stripes(4, {}), [2, 2])
  t.same(await stripes(2, {}, { maxConnections: 1 }), [2, 2, 'allreduce uses one connection per peer: too many connections'])
})

t.test('a native connection that breaks is a fault, unless the generation ends soon after', { skip }, async t => {
  for (const ends of [false, true]) {
    const { ranks, faults } = await generation(t, await connected(t, [{}, {}]))
    ranks[0].backend.close()
    const before = timers.size
    void ranks[1].run(1, { compute() {}, apply: () => t.fail('there is no sum to apply') })
    await until(() => timers.size > before)
    t.same(faults, [])
    if (ends) ranks[1].backend.stop()
    for (const timer of [...timers]) if (timers.delete(timer)) timer()
    t.match(faults.join(), ends ? /^$/ : /^1 with 0: a connection of the native allreduce broke/)
  }
})

t.test('a connection stalls only when its retransmissions go unanswered for ten seconds', async t => {
  const clock = new ManualClock()
  const connection = { peer: 2, bytes: 0, retransmitting: false }
  const stalls: number[] = []
  const watch = new TrafficWatch({ traffic: () => [connection] }, clock, rank => void stalls.push(rank))
  await clock.advance(60_000)
  t.same([stalls, watch.transferring], [[], false], 'the peer computes and does not read')
  connection.retransmitting = true
  for (let i = 0; i < 5; i++) {
    await clock.advance(8000)
    connection.bytes++
  }
  await clock.advance(1000)
  t.same([stalls, watch.transferring], [[], true], 'the link is slow and lossy')
  await clock.advance(10_000)
  t.same(stalls, [2])
})

t.test('among dormant channels, a sum wakes only those to its partners', { skip }, async t => {
  const trainers = await connected(t, [{}, {}, {}, {}, {}], true)
  t.same(await (await generation(t, trainers)).steps(), { exact: true, channels: 0, tcp: 8 })
  const awake = trainers.map(({ endpoint }) => trainers.filter(({ peer }) => endpoint.channel(peer)?.isDormant === false).length)
  t.same(awake, [2, 2, 2, 2, 2])
})

t.test('two of 512 ranks sum a part natively', { skip }, async t => {
  const trainers = await connected(t, [{}, {}])
  const ranks = [255, 511]
  const members = Array.from({ length: 512 }, (_, rank) => ({
    trainer: trainers[ranks.indexOf(rank)]?.peer ?? `t${rank}`,
    node: `n${rank}`
  }))
  const parts = [{ start: 0, end: length, ranks, algorithm: ring, bucket: 0 }]
  // The other ranks only vote.
  const voter: any = { send: async () => {}, receive: async (_: string, into: Uint8Array) => into.fill(1) }
  const warnings: string[] = []
  const logger = { ...silentLogger, warn: (message: string) => void warnings.push(message) }
  const common = { generation: ++generations, members, clock, logger, allowed: false, signal: new AbortController().signal }
  const sums = trainers.map(async ({ endpoint: real }, i) => {
    const array = createArenas({ parameters: size, statistics: 0, optimizer: 0 }).gradients.fill(i + 1)
    const { endpoint } = changed(real, { channel: peer => real.channel(peer) ?? voter })
    const backend = new NativeBackend({ ...common, rank: ranks[i], endpoint, array, observer: { fault() {} } })
    t.teardown(() => backend.close())
    const sum = await backend.negotiateParts(parts)
    if (sum === undefined) return 'channels'
    await new Promise<void>(done => sum(parts, done))
    return `${[...new Set(array)]} with ${backend.traffic()[0].node}`
  })
  t.same(await Promise.all(sums), ['3 with n511', '3 with n255'])
  t.same(warnings, [])
})
