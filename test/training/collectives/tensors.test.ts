// runs long
// The sum of a script's gradients tensor by tensor, on real endpoints in one process.
import { setImmediate } from 'node:timers/promises'
import t, { type Test } from 'tap'
import { silentLogger, systemClock } from '../../../common/index.ts'
import { availableTransports } from '../../../mesh/bulk/index.ts'
import { tcpAllreduceAvailable } from '../../../native/index.ts'
import { NativeBackend } from '../../../training/collectives/native/allreduce.ts'
import { ring } from '../../../training/collectives/schedules.ts'
import { TensorExchange } from '../../../training/collectives/tensors/exchange.ts'
import { Links } from '../../../training/collectives/tensors/links.ts'
import type { DeliveredGradient } from '../../../training/collectives/tensors/offers-core.ts'
import { sumPartsByTensor } from '../../../training/collectives/tensors/parts.ts'
import { bytesOf, createArenas, TAIL } from '../../../training/engines/arenas.ts'
import { MIN_BUCKET_FLOATS, tensorBuckets } from '../../../training/engines/default-buckets.ts'
import { createTrainer } from '../../mesh/bulk/hosts.ts'
import { seeded } from '../../native/cases.ts'
import { until } from '../../processes/cluster.ts'

const { seed, rng } = seeded()
const skip = !tcpAllreduceAvailable && 'no native layer'
const WIDTH = 16
const [TABLE, LARGE, SMALL, MEDIUM] = [0, 1, 2, 3]
let total = 0
const tensors = [2000, 70_001, 1, 900, 0].map(rows => {
  total += rows * WIDTH
  return { shape: [rows, WIDTH], size: rows * WIDTH, offset: total - rows * WIDTH }
})
// The native sum uses rings between the first two, and TCP with the third.
const transports = await availableTransports(['shm'])
const trainers = await Promise.all([{ transports }, { transports }, {}].map(options => createTrainer(options)))
const values = trainers.map(() => new Float32Array(total).map(() => rng.float() - 0.5))
const members = trainers.map(({ peer }, rank) => ({ trainer: peer, node: `n${rank >> 1}` }))
let generations = 0

t.comment('seed', seed)
t.teardown(() => Promise.all(trainers.map(trainer => trainer.stop())))
await Promise.all(trainers.flatMap(a => trainers.map(b => a !== b && a.endpoint.connect(b.peer, b.endpoint.endpoints()))))

const rangeOf = (array: Float32Array, index: number) => array.subarray(tensors[index].offset).subarray(0, tensors[index].size)
const haveSameBits = (arrays: Float32Array[]) => arrays.every(array => Buffer.compare(bytesOf(array), bytesOf(arrays[0])) === 0)
const dense = (index: number, type: DeliveredGradient['type'] = 'float32') => ({ index, type })

async function group(t: Test, path: 'channels' | 'tcp' | 'memory', codec?: string, algorithm = 'ring') {
  const generation = ++generations
  const ending = new AbortController()
  const { signal } = ending
  const fault = (_trainer: string, error: Error) => void t.error(error)
  let nativeBytes = 0
  const rounds = trainers.map(() => 0)
  const observer = { fault, sentNatively: (bytes: number) => (nativeBytes += bytes) }
  const channels = trainers.flatMap(a => trainers.flatMap(b => a.endpoint.channel(b.peer) ?? []))
  const bytesSoFar = () => channels.reduce((sum, channel) => sum + channel.statistics.payloadBytesReceived, nativeBytes)
  t.teardown(() => ending.abort())

  const joining = trainers.map(async ({ endpoint }, rank) => {
    const array = createArenas({ parameters: total, statistics: 0, optimizer: 0 }).gradients.fill(Number.NaN)
    const common = { generation, rank, signal, array }
    const surroundings = { clock: systemClock, logger: silentLogger, observer }
    const native = new NativeBackend({
      ...common,
      ...surroundings,
      members,
      endpoint,
      allowed: path === 'memory',
      has16Bits: true,
      packs: true
    })
    if (path !== 'channels') await native.negotiate({ algorithm }, true)
    t.teardown(() => native.close())
    const links = new Links({ ...common, fault, trainers: trainers.map(({ peer }) => peer), channel: peer => endpoint.channel(peer) })
    /** This rank's gradients as dense tensors. */
    const own = new Float32Array(total)
    const delivered: DeliveredGradient[] = []
    const exchange = new TensorExchange({
      ...{ array, tensors, links, codec, clock: systemClock },
      nativeSum: algorithm => native.sumOfPieces(algorithm),
      nodeSums: native.nodeSums(),
      redeliver: async () => deliver(delivered.splice(0), -1),
      onStart: () => rounds[rank]++,
      onError: error => void t.error(error)
    })
    function deliver(gradients: DeliveredGradient[], factor = 1): void {
      for (const { index, rows } of gradients) {
        const [source, range] = [rangeOf(values[rank], index).map(value => factor * value), rangeOf(array, index)]
        // The ranks' rows overlap in part.
        const first = rows === undefined ? 0 : 5 * rank
        const kept = rows === undefined ? source : source.subarray(0, rows * WIDTH)
        new Uint32Array(range.buffer, range.byteOffset, rows ?? 0).set(Array.from({ length: rows ?? 0 }, (_, row) => first + row))
        range.set(kept, rows)
        rangeOf(own, index).set(kept, first * WIDTH)
      }
      delivered.push(...gradients)
      exchange.deliver(gradients)
    }
    let summed = Promise.withResolvers<void>()
    const collective = exchange.create({ algorithm: ring, round: 1 }, { summed() {}, released: () => summed.resolve() })
    function finish(): Promise<void> {
      array.fill(1 + 2 ** -20, total)
      summed = Promise.withResolvers<void>()
      collective.contribute(0)
      return summed.promise
    }
    return { array, native, own, exchange, deliver, finish }
  })
  const ranks = await Promise.all(joining)
  const before = bytesSoFar()
  return {
    ranks,
    rounds,
    nativeBytes: () => nativeBytes,
    /** Whether every rank holds a tensor's sum, as float64 gives it. */
    hasSum(index: number, tolerance = 3e-7): boolean {
      const [a, b, c] = ranks.map(({ own }) => rangeOf(own, index))
      const sums = ranks.map(({ array }) => rangeOf(array, index))
      return haveSameBits(sums) && sums[0].every((sum, i) => Math.abs(sum - (a[i] + b[i] + c[i])) <= tolerance)
    },
    /** Ends the step, and returns the bytes that all ranks have sent. */
    async finish(): Promise<number> {
      await Promise.all(ranks.map(rank => rank.finish()))
      for (const { array } of ranks) t.same([...array.subarray(total)], Array(TAIL).fill(3 + 3 * 2 ** -20), 'the tail is not rounded')
      return bytesSoFar() - before
    }
  }
}

t.test('the bits depend neither on the transport nor on the order in which the ranks finish their gradients', { skip }, async t => {
  const results: Float32Array[] = []
  for (const path of ['channels', 'tcp', 'memory'] as const) {
    const { ranks, finish, hasSum } = await group(t, path)
    const waiting = ranks.flatMap(rank => tensors.map((_, index) => () => rank.deliver([dense(index)])))
    while (waiting.length > 0) {
      waiting.splice(rng.int(waiting.length), 1)[0]()
      await setImmediate()
    }
    await finish()
    for (const index of tensors.keys()) t.ok(hasSum(index), path)
    results.push(ranks[0].array)
  }
  t.ok(haveSameBits(results))
})

t.test('bfloat16 and float16 are summed natively, with the same bits as over channels', { skip }, async t => {
  for (const type of ['bfloat16', 'float16'] as const) {
    const results: Float32Array[] = []
    for (const path of ['channels', 'tcp', 'memory'] as const) {
      const { ranks, finish, nativeBytes } = await group(t, path)
      for (const [index, rank] of ranks.entries()) {
        rank.deliver([dense(SMALL, type)], -0)
        rank.deliver([dense(MEDIUM, type)], 1e-38)
        rank.deliver([dense(TABLE), dense(LARGE, type)])
        // This sum rounds up to a power of two, and makes the values that share its scale subnormal in float16.
        rangeOf(rank.array, LARGE)[100_000] = [2 ** 30, -(2 ** 10), 0][index]
      }
      const bytes = await finish()
      t.equal(nativeBytes() > 0.99 * bytes, path !== 'channels')
      results.push(...ranks.map(({ array }) => array))
    }
    t.ok(haveSameBits(results), type)
  }
})

for (const [codec, bytesPerValue, tolerance] of [
  [undefined, 4, 3e-7],
  ['bf16', 2, 2 ** -7],
  ['fp16', 2, 2 ** -10],
  ['int8', 1, 2 ** -6]
] as const) {
  t.test(`hierarchical with the codec ${codec} sends a gradient once between unequal nodes, before the step ends`, { skip }, async t => {
    const results: Float32Array[] = []
    for (const path of ['memory', 'tcp'] as const) {
      const { ranks, finish, hasSum } = await group(t, path, codec, 'hierarchical')
      const channels = trainers.flatMap(({ peer }) => trainers[2].endpoint.channel(peer) ?? [])
      const crossed = () =>
        channels.reduce((sum, { statistics }) => sum + 2 * statistics.payloadBytesReceived, 0) +
        ranks[2].native.traffic().reduce((sum, { bytes }) => sum + bytes, 0)
      const before = crossed()
      for (const rank of ranks) rank.deliver([dense(LARGE), dense(SMALL), dense(4)])
      await until('the sum', () => hasSum(LARGE, tolerance))
      for (const rank of ranks) rank.deliver([{ ...dense(TABLE), rows: 10 }])
      await finish()
      t.ok(hasSum(SMALL, tolerance) && hasSum(TABLE, tolerance))
      const ratio = (crossed() - before) / (2 * bytesPerValue * tensors[LARGE].size)
      t.ok(ratio > 0.98 && ratio < 1.02, `${ratio} times in each direction`)
      results.push(ranks[0].array)
    }
    t.ok(haveSameBits(results), 'shared memory within the node changes no bit')
  })
}

for (const [type, codec, bytesPerValue, tolerance] of [
  ['float32', undefined, 4, 3e-7],
  ['bfloat16', undefined, 2, 2 ** -7],
  ['float16', undefined, 2, 2 ** -10],
  ['bfloat16', 'none', 4, 3e-7],
  ['float32', 'bf16', 2, 2 ** -7],
  ['float32', 'int8', 1, 2 ** -6]
] as const) {
  t.test(`${type} with the codec ${codec} is summed before the step ends, and nothing else travels`, { skip }, async t => {
    const { ranks, finish, hasSum } = await group(t, 'tcp', codec)
    for (const rank of ranks) rank.deliver([dense(LARGE, type)])
    await until('the sum', () => hasSum(LARGE, tolerance))
    // In a ring of three, each value crosses four links.
    const ratio = (await finish()) / (4 * bytesPerValue * tensors[LARGE].size)
    t.ok(ratio >= 1 && ratio < 1.02, `${ratio} times the bytes of a ring`)
  })
}

t.test('gradients that all come at once take one round', { skip }, async t => {
  const { ranks, rounds, finish, hasSum } = await group(t, 'memory')
  const all = tensors.map((_, index) => dense(index))
  for (const rank of ranks) rank.deliver(all)
  await setImmediate()
  await finish()
  for (const index of tensors.keys()) t.ok(hasSum(index))
  t.same(rounds, [1, 1, 1])
})

t.test('a rank without a gradient adds zeros, and unlike types are not rounded', { skip }, async t => {
  const { ranks, finish, hasSum } = await group(t, 'tcp')
  ranks[0].deliver([dense(MEDIUM, 'bfloat16'), dense(SMALL), dense(TABLE)])
  ranks[1].deliver([dense(MEDIUM), { ...dense(TABLE), rows: 10 }])
  await finish()
  for (const index of [TABLE, SMALL, MEDIUM]) t.ok(hasSum(index))
})

for (const rows of [0, 10, 1800]) {
  t.test(`${rows} rows of a sparse gradient take no more bytes than those rows or the dense tensor`, { skip }, async t => {
    const { ranks, finish, hasSum } = await group(t, 'tcp')
    for (const rank of ranks) rank.deliver([{ ...dense(TABLE), rows }])
    t.ok((await finish()) < 1000 + 4 * Math.min(6 * rows * (WIDTH + 1), 4 * tensors[TABLE].size))
    t.ok(hasSum(TABLE))
  })
}

t.test('when one rank withdraws a gradient that has been summed, all deliver theirs again', { skip }, async t => {
  const { ranks, finish, hasSum } = await group(t, 'tcp')
  for (const rank of ranks.slice(0, 2)) rank.deliver([dense(MEDIUM)])
  for (const rank of ranks.slice(1)) void rank.finish()
  await until('the sum', () => hasSum(MEDIUM))
  const early = rangeOf(ranks[2].array, MEDIUM)[0]
  ranks[0].exchange.withdraw()
  await finish()
  t.ok(hasSum(MEDIUM))
  t.equal(rangeOf(ranks[2].array, MEDIUM)[0], -early)
})

t.test('the parts of a two-level exchange may cut through the rows of a sparse gradient, and NaN does not count as zero', async t => {
  const generation = ++generations
  const ending = new AbortController()
  t.teardown(() => ending.abort())
  const edges = [0, 3 * WIDTH + 5, 3 * WIDTH + 9, 1000 * WIDTH + 1, total + TAIL]
  const parts = edges.slice(1).map((end, i) => ({ start: edges[i], end, ranks: [0, 1, 2], algorithm: ring, bucket: 0 }))
  const forms = tensors.map((_, index) => ({ type: 'float32' as const, mayBeSparse: index === TABLE }))
  const arrays = trainers.map((_, rank) => {
    const array = new Float32Array(total + TAIL).fill(1, total)
    for (const row of [rank, 3, 500 + rank, 1000, 1999]) for (let i = row * WIDTH; i < (row + 1) * WIDTH; i++) array[i] = rng.int(5)
    return array
  })
  rangeOf(arrays[1], MEDIUM)[7] = Number.NaN
  const expected = arrays[0].map((value, i) => value + arrays[1][i] + arrays[2][i])
  const sums = trainers.map(({ endpoint }, rank) => {
    const onError = (error: Error) => void t.error(error)
    const common = { generation, rank, signal: ending.signal, trainers: trainers.map(({ peer }) => peer) }
    const linksOf = ({ start }: { start: number }) =>
      new Links({ ...common, name: `@${start}`, channel: peer => endpoint.channel(peer), fault: (_, error) => onError(error) })
    return sumPartsByTensor({ array: arrays[rank], tensors, forms, parts, linksOf, nativeSumOf: () => undefined, onError })
  })
  await Promise.all(sums.map(sum => new Promise<void>(done => sum(parts, done))))
  for (const array of arrays) t.ok(array.every((value, i) => Object.is(value, expected[i])))
})

t.test('a step is summed rightly whether or not its gradients have the forms of the previous one', { skip }, async t => {
  const { ranks, finish, hasSum } = await group(t, 'tcp')
  const forms = [[dense(TABLE)], [], [{ ...dense(TABLE), rows: 3 }], [{ ...dense(TABLE), rows: 9 }], [dense(TABLE)]]
  for (const [step, gradients] of forms.flatMap(form => [form, form]).entries()) {
    for (const [rank, { own, deliver }] of ranks.entries()) {
      own.fill(0)
      deliver([dense(MEDIUM), ...(rank === 1 ? gradients : [{ ...dense(TABLE), rows: 7 }])], (-1) ** step)
    }
    await finish()
    t.ok(hasSum(TABLE) && hasSum(MEDIUM), `step ${step}`)
  }
  t.ok(ranks[0].exchange.floatsPerMs > 0)
})

t.test('a small model has one bucket on a fast link, and several on a slow one', async t => {
  const floatsPerMs = (megabits: number) => (megabits * 1000) / 32
  t.ok(tensorBuckets(1e6, 100, floatsPerMs(10_000)).minFloats >= 1e6)
  t.same(tensorBuckets(1e6, 100, floatsPerMs(100)), tensorBuckets(1e6, 100))
  t.ok(tensorBuckets(1e6, 100).minFloats < 1e6 / 3)
  t.equal(tensorBuckets(1e9, 100, floatsPerMs(400_000)).minFloats, MIN_BUCKET_FLOATS)
})
