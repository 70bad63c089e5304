// Ranks in one process, on real channels: what they agree to leave to the native layer, and that allreduce has the same bits whatever it is.
import t, { type Test } from 'tap'
import { joinNativeAllreduce, type NativeAllreduceInit, TrafficWatch } from '../../../../actors/training/collectives/native/allreduce.ts'
import { algorithmNamed, reductionShapeOf } from '../../../../actors/training/collectives/schedules.ts'
import { sumOrder } from '../../../../actors/training/collectives/shared-memory-core.ts'
import { type Arenas, type StrategyOptions, strategyNamed } from '../../../../actors/training/strategies/index.ts'
import { createArenas, resizeArenas, TAIL } from '../../../../actors/training/trainer/arenas.ts'
import { StrategyExecutor } from '../../../../actors/training/trainer/loops/strategy-executor.ts'
import { type Clock, silentLogger } from '../../../../common/index.ts'
import { availableTransports, type BulkEndpointOptions, type DataConnectionFactory } from '../../../../mesh/bulk/index.ts'
import { OFFER_BYTES } from '../../../../mesh/bulk/transports/tcp/data-connection.ts'
import { tcpAllreduceAvailable } from '../../../../native/index.ts'
import { ManualClock } from '../../../manual-clock.ts'
import { createTrainer, type Trainer, until } from '../../../mesh/bulk/hosts.ts'
import { seeded } from '../../../native/cases.ts'
import { addUp } from '../strategies/add-up.ts'

const { seed, rng } = seeded()
const skip = !tcpAllreduceAvailable && 'no native layer'
const allreduce = strategyNamed('allreduce')
const size = 50_000 + rng.int(1000)
/** Time passes only when a test says so. */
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

async function connected(t: Test, options: BulkEndpointOptions[]): Promise<Trainer[]> {
  const trainers = await Promise.all(options.map(own => createTrainer(own)))
  t.teardown(() => Promise.all(trainers.map(trainer => trainer.stop())))
  await Promise.all(trainers.flatMap(a => trainers.map(b => a !== b && a.endpoint.connect(b.peer, b.endpoint.endpoints()))))
  return trainers
}

/** @param more - what differs on a rank */
async function generation(
  t: Test,
  trainers: Trainer[],
  options: StrategyOptions = {},
  more = (_rank: number): Partial<NativeAllreduceInit> => ({})
) {
  const members = trainers.map(({ peer }, rank) => ({ trainer: peer, node: `n${rank >> 1}` }))
  const common = { generation: ++generations, members, size, tail: TAIL, optimizer: 0 }
  const warnings: string[] = []
  const faults: string[] = []
  const ranks = await Promise.all(
    trainers.map(async ({ endpoint, peer }, rank) => {
      const state = allreduce.create(options)
      const arenas = createArenas({ parameters: size, statistics: 0, optimizer: 0 })
      const channel = (trainer: string) => endpoint.channel(trainer)
      const sums = await joinNativeAllreduce({
        ...{ ...common, rank, channel, clock, array: arenas.gradients, allowed: false, signal: new AbortController().signal },
        logger: { ...silentLogger, warn: message => void warnings.push(message) },
        lanes: trainer => endpoint.lanes(trainer),
        partners: shared => allreduce.partners!(state, { ...common, rank, ...shared }),
        fault: (trainer, error) => void faults.push(`${rank} with ${members.findIndex(m => m.trainer === trainer)}: ${error.message}`),
        ...more(rank)
      })
      t.teardown(sums.close)
      const group = { ...common, job: 'j', self: peer, rank, ...sums.group }
      resizeArenas(arenas, allreduce.arenas(state, group))
      return { state, arenas, channel, sums, group }
    })
  )
  /** Two steps. @returns whether every rank applied the sum in its algorithm's order, in both */
  async function steps(buckets = [0]): Promise<boolean> {
    const length = size + TAIL
    const given = ranks.map(() => Float32Array.from({ length }, (_, i) => (rng.float() - 0.5) * (1 << (i % 20))))
    const expected = given.map(array => array.slice())
    addUp(
      sumOrder(algorithmNamed(String(options['algorithm'] ?? 'auto'), reductionShapeOf(members, length)), ranks.length, length),
      expected
    )
    const right = ranks.map(({ state, arenas, channel, sums, group }) => {
      const { promise, resolve, reject } = Promise.withResolvers<boolean>()
      const driver = new StrategyExecutor(allreduce, state, {
        ...{ clock, random: rng, logger: silentLogger, arenas: arenas as Arenas, channel, sum: sums.sum, allreduce: sums.allreduce },
        async compute(generation, step) {
          if (step > 2) return resolve(true)
          // What is not computed yet would show in the sum.
          arenas.gradients.fill(Number.NaN)
          for (const [i, from] of buckets.entries()) {
            await new Promise(setImmediate)
            arenas.gradients.set(given[group.rank].subarray(from, buckets[i - 1]), from)
            driver.event(
              from > 0 ? { type: 'ready', generation, step, from } : { type: 'gradients', generation, step, samples: 1, rate: 1 }
            )
          }
        },
        apply: () => arenas.gradients.every((x, i) => x === expected[0][i]) || resolve(false),
        message() {},
        report() {},
        fault: (_, error) => reject(error)
      })
      driver.start({ ...group, buckets }, 0)
      return promise
    })
    return (await Promise.all(right)).every(Boolean)
  }
  return { ranks, steps, warnings, faults, lanes: ranks.map(({ group }) => group.lanes === true) }
}

t.test('ranks that have nothing but streams sum over lanes, without landing memory', { skip }, async t => {
  const trainers = await connected(t, [{}, {}, {}, {}])
  for (const [world, algorithm] of [
    [2, 'auto'],
    [3, 'ring'],
    [4, 'halving-doubling'],
    [4, 'recursive-doubling'],
    [4, 'hierarchical']
  ] as const) {
    const sent: number[] = []
    const { ranks, steps, lanes } = await generation(t, trainers.slice(0, world), { algorithm }, () => ({
      sent: bytes => void sent.push(bytes)
    }))
    t.ok(lanes.every(Boolean) && ranks.every(({ arenas }) => arenas.landing.length === 0))
    t.ok(await steps(world === 2 ? [0] : [30_000 + rng.int(1000), 1 + rng.int(1000), 0]), algorithm)
    if (world === 2)
      t.same(
        sent.map(bytes => (bytes / (4 * size)).toFixed(2)),
        ['1.00', '1.00', '1.00', '1.00'],
        'two steps of two ranks'
      )
  }

  // As on two hosts: the third rank shares no memory, so that those of the first node do so among themselves.
  const { ranks, steps, lanes } = await generation(t, trainers, { algorithm: 'hierarchical' }, rank => ({ allowed: rank !== 2 }))
  t.same([ranks.map(({ group }) => group.shared), lanes.every(Boolean)], [[[0, 1], [0, 1], undefined, undefined], true])
  t.ok(await steps([20_000, 0]), 'shared memory inside, lanes across')

  const segments = await generation(t, trainers, { segment: 5000 })
  t.notOk(segments.lanes.includes(true), 'a job that names a segment has it')
  t.ok(await segments.steps())
})

t.test('all sum over their channels where two have a faster way, or one has no lanes or no port for them', { skip }, async t => {
  const ways = await availableTransports(['shm'])
  for (const options of [
    [{ ways }, { ways }, {}],
    [{}, {}, { lanes: false }],
    [{ ports: [1, 0] as const }, {}, {}, {}]
  ]) {
    const { steps, lanes, warnings } = await generation(t, await connected(t, options))
    t.same([lanes.includes(true), warnings], [false, []])
    t.ok(await steps())
  }
})

t.test('a lane that cannot be made is told of, and no later generation waits for it', { skip }, async t => {
  const cases: [RegExp, Partial<DataConnectionFactory>][] = [
    [/not established within 5 s: open their ports in the firewall/, { connect: () => new Promise(() => {}) }],
    [/port 1 does not answer \(ECONNREFUSED\)/, { offer: async () => Buffer.alloc(OFFER_BYTES, 1).fill(0, 1, 2) }]
  ]
  for (const [told, fault] of cases) {
    const trainers = await connected(t, [{}, {}, {}])
    const warnings: string[] = []
    const logger = { ...silentLogger, warn: (message: string) => void warnings.push(message) }
    const lanes = (trainer: string) => ({ ...trainers[0].endpoint.lanes(trainer)!, ...fault })
    const joining = generation(t, trainers, {}, rank => (rank === 0 ? { lanes, logger } : { logger }))
    let joined = false
    void joining.finally(() => (joined = true))
    await until(() => {
      if (fault.connect !== undefined || warnings.length > 0) for (const timer of [...timers]) if (timers.delete(timer)) timer()
      return joined
    })
    const first = await joining
    t.same(first.lanes, [false, false, false])
    t.match(warnings.join('\n'), told)
    t.ok(await first.steps())
    const second = await generation(t, trainers)
    t.same([second.lanes, second.warnings], [[false, false, false], []])
  }
})

t.test('a lane that breaks is a fault, unless the generation ends soon after', { skip }, async t => {
  const { ranks, faults } = await generation(t, await connected(t, [{}, {}, {}]))
  ranks[0].sums.close()
  const slices = [{ start: 0, end: 1, actions: [{ kind: 'place', peer: 0, step: 0 } as const] }]
  const { promise, resolve } = Promise.withResolvers<Error | undefined>()
  ranks[1].sums.allreduce(slices, resolve)
  t.match(await promise, { name: 'UnreachableError' })
  await new Promise(resolve => ranks[2].sums.allreduce(slices, resolve))
  t.same(faults, [])
  ranks[2].sums.stop()
  for (const timer of [...timers]) if (timers.delete(timer)) timer()
  t.same(faults, ['1 with 0: a connection of the native TCP allreduce broke: the other end has closed the connection'])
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
