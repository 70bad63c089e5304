import { createCipheriv, randomBytes } from 'node:crypto'
import { once } from 'node:events'
import { readdirSync } from 'node:fs'
import { type AddressInfo, connect, createServer, type Socket } from 'node:net'
import t from 'tap'
import {
  ADD,
  createArena,
  createTcpAllreduce,
  liveMappings,
  type TcpAllreduce,
  type TcpAllreduceFailure,
  type TcpSlice,
  tcpAllreduceAvailable
} from '../../native/index.ts'
import { collectingSchedules, LinkLimit, nativeBuckets, partnersOf } from '../../training/collectives/native-tcp-core.ts'
import { algorithmNamed, ring } from '../../training/collectives/schedules.ts'
import { sumOrder } from '../../training/collectives/shared-memory-core.ts'
import { addUp } from '../training/strategies/add-up.ts'
import { seeded } from './cases.ts'

const { seed, rng } = seeded()
const skip = !tcpAllreduceAvailable && 'no native layer'
const algorithms = ['ring', 'halving-doubling', 'recursive-doubling', 'hierarchical']
const server = createServer({ pauseOnConnect: true }).listen(0, '127.0.0.1')
await once(server, 'listening')
t.teardown(() => void server.close())
t.comment('seed', seed)

/** Both ends of a connection, paused. */
async function connection(): Promise<[Socket, Socket]> {
  const near = connect((server.address() as AddressInfo).port, '127.0.0.1').pause()
  const [[far]] = await Promise.all([once(server, 'connection'), once(near, 'connect')])
  return [near.on('error', () => {}), far.on('error', () => {})]
}

async function link(
  sums: TcpAllreduce[],
  from: number,
  to: number,
  key: Uint8Array | null = randomBytes(32),
  hasLengths = false
): Promise<void> {
  const [near, far] = await connection()
  try {
    sums[from].attach(to, 'send', near, key, { hasLengths })
    sums[to].attach(from, 'receive', far, key, { hasLengths })
  } finally {
    far.destroy()
  }
}

const arrayOf = (floats: number) => createArena(Math.max(1, floats) * 4).floats(0, floats)
const same = (a: Float32Array, b: Float32Array) => Buffer.from(a.buffer, 0, a.byteLength).equals(Buffer.from(b.buffer, 0, b.byteLength))
const run = (sum: TcpAllreduce, slices: TcpSlice[]) => new Promise<TcpAllreduceFailure | undefined>(resolve => sum.run(slices, resolve))
const ringOf = (rank: number, length: number) => nativeBuckets({ algorithm: ring, rank, world: 2, length })[0].slices
const whole = (kind: 'send' | 'reduce' | 'place', peer: number, end: number): TcpSlice[] => [
  { start: 0, end, actions: [{ kind, peer, step: 0 }] }
]

t.test('both ends of a transfer have the same step, which increases after a receive and never decreases', async t => {
  for (const name of algorithms) {
    for (const world of [2, 3, 4, 5, 8, 13, 16]) {
      const algorithm = algorithmNamed(name, { nodes: Array.from({ length: world }, () => `n${rng.int(3)}`), length: 10_000 })
      const wrong: string[] = []
      for (let slice = 0; slice < world; slice++) {
        const [sent, received] = [[] as string[], [] as string[]]
        for (let rank = 0; rank < world; rank++) {
          let earliest = 0
          for (const action of algorithm.program(slice, rank, world)) {
            const { peer, step } = action
            if (step < earliest) wrong.push(`slice ${slice}, rank ${rank}: step ${step}`)
            earliest = action.kind === 'send' ? step : step + 1
            if (action.kind === 'send') sent.push(`${rank}-${peer} ${action.phase} ${step}`)
            else received.push(`${peer}-${rank} ${action.kind} ${step}`)
          }
        }
        if (sent.sort().join() !== received.sort().join()) wrong.push(`slice ${slice}: sent ${sent}, received ${received}`)
      }
      t.same(wrong, [], `${name} of ${world}`)
    }
  }
})

t.test("sums are bit-identical to their algorithm's order, whole or in buckets, over many rounds", { skip }, async t => {
  for (const name of algorithms) {
    // The longest array has more pieces than one step may lead the next by.
    for (const [world, length] of [
      [2, 1],
      [2, 1_200_000 + rng.int(20_000)],
      [3, 2],
      [4, 70_001],
      [5, 1 + rng.int(200_000)],
      [8, 1 + rng.int(50_000)]
    ] as const) {
      const algorithm = algorithmNamed(name, { nodes: Array.from({ length: world }, (_, rank) => `n${rank % 2}`), length })
      const arrays = Array.from({ length: world }, () => arrayOf(length))
      const sums = arrays.map(array => createTcpAllreduce(array))
      const plain = rng.int(4) === 0
      for (const rank of sums.keys()) {
        for (const peer of partnersOf({ algorithm, rank, world, length })) await link(sums, rank, peer, plain ? null : randomBytes(32))
      }
      for (const array of arrays) for (let i = 0; i < length; i++) array[i] = (rng.float() - 0.5) * (1 << (i % 20))
      const given = arrays.map(array => array.slice())
      const expected = arrays.map(array => array.slice())
      addUp(sumOrder(algorithm, world, length), expected)
      const buckets = [rng.int(length), rng.int(length), 0].sort((a, b) => b - a)
      // Each rank runs at its own pace, so one may be an allreduce ahead of another.
      const right = sums.map(async (sum, rank) => {
        for (const parts of [[0], buckets].map(buckets => nativeBuckets({ algorithm, rank, world, length }, buckets))) {
          arrays[rank].set(given[rank])
          for (const { slices } of parts) if ((await run(sum, slices)) !== undefined) return false
          if (!same(arrays[rank], expected[0])) return false
        }
        return true
      })
      t.ok((await Promise.all(right)).every(Boolean), `${name} of ${world} ranks and ${length} floats`)
      for (const sum of sums) sum.close()
    }
  }
})

t.test('traffic is encrypted and counted, and an altered, repeated or truncated piece is not added', { skip }, async t => {
  const [PIECE, TAG] = [16_384, 16]
  const key = randomBytes(32)
  const sender = createTcpAllreduce(arrayOf(2 * PIECE).fill(1))
  const [near, far] = await connection()
  sender.attach(1, 'send', near, key)
  const [pieces] = await Promise.all([far.toArray(), run(sender, whole('send', 1, 2 * PIECE)).then(() => sender.close())])
  const sealed = Buffer.concat(pieces)
  t.same([sealed.length, sender.bytesSent], [2 * (4 * PIECE + TAG), sealed.length])
  t.notOk(sealed.includes(Buffer.from(new Float32Array(2).fill(1).buffer)))

  const first = sealed.subarray(0, sealed.length / 2)
  const changed = Buffer.from(sealed)
  changed[first.length + rng.int(first.length)] ^= 1 << rng.int(8)
  for (const [what, bytes, problem, added] of [
    ['genuine', sealed, undefined, 2 * PIECE],
    ['changed', changed, /not encrypted with the key/, PIECE],
    ['repeated', Buffer.concat([first, first]), /not encrypted with the key/, PIECE],
    ['cut short', sealed.subarray(0, -1 - rng.int(first.length)), /has closed/, PIECE],
    ['noise', randomBytes(sealed.length), /not encrypted with the key/, 0]
  ] as const) {
    const array = arrayOf(2 * PIECE + 1)
    const receiver = createTcpAllreduce(array)
    const [near, far] = await connection()
    receiver.attach(7, 'receive', far, key)
    near.end(bytes)
    const broken = await run(receiver, whole('reduce', 7, 2 * PIECE))
    if (problem === undefined) t.equal(broken, undefined)
    else {
      t.match(broken, { peer: 7, problem }, what)
      t.throws(() => receiver.run([], () => {}), /cannot start/)
    }
    t.ok(same(array, new Float32Array(array.length).fill(1, 0, added)), `${what}: ${added} floats are added`)
    receiver.close()
    near.destroy()
  }
})

t.test('bad input is refused with the input named', { skip }, async t => {
  t.throws(() => createTcpAllreduce(new Float32Array(8)), /beginning of an open arena/)
  t.throws(() => createTcpAllreduce(arrayOf(8).subarray(1)), /beginning of an open arena/)
  const sums = [createTcpAllreduce(arrayOf(8)), createTcpAllreduce(arrayOf(8))]
  const [sum] = sums
  await link(sums, 0, 1)
  await t.rejects(link(sums, 0, 1), /already attached/)
  await t.rejects(link(sums, 1, 0, randomBytes(31)), /a key has 32 bytes/)
  const [near, far] = await connection()
  t.throws(() => sum.attach(2, 'send', near.destroy(), null), /not a descriptor/)
  far.destroy()
  const refused = (slices: unknown, message: RegExp) => t.throws(() => sum.run(slices as TcpSlice[], () => t.fail('ended')), message)
  const send = (step: number) => ({ kind: 'send', peer: 1, step })
  refused(whole('send', 1, 9), /outside the array/)
  refused([...whole('send', 1, 5), { start: 4, end: 8, actions: [] }], /overlaps another slice/)
  refused(whole('reduce', 1, 8), /no connection/)
  refused([{ start: 0, end: 8, actions: [send(1), send(0)] }], /out of order/)
  refused([{ start: 0, end: 8, actions: [{ ...send(0), kind: 'drop' }] }], /not an action/)
  refused([{ start: -1, end: 8, actions: [] }], /not an offset/)
  refused([null], /an array of slices/)
  const running = run(sum, whole('send', 1, 8))
  refused([], /already in progress/)
  t.equal(await running, undefined)
  await t.rejects(link(sums, 0, 5), /before the first allreduce/)
  for (const sum of sums) sum.close()
  refused([], /closed/)
})

t.test('a rank that aborts stops writing, and the other ends without a sum', { skip }, async t => {
  const length = 3_000_000
  const arrays = [arrayOf(length).fill(1), arrayOf(length).fill(2)]
  const sums = arrays.map(array => createTcpAllreduce(array))
  await link(sums, 0, 1)
  await link(sums, 1, 0)
  sums[0].run(ringOf(0, length), () => t.fail('told after its end'))
  sums[0].stop()
  arrays[0].fill(7)
  t.throws(() => sums[0].run([], () => {}), /cannot start/)
  const other = run(sums[1], ringOf(1, length))
  sums[0].close()
  t.match(await other, { peer: 0 })
  t.ok(same(arrays[0], new Float32Array(length).fill(7)))
  t.notOk(arrays[1].includes(9), 'nothing of what it holds afterwards gets into a sum')
  sums[1].close()
})

t.test('a thousand aborted generations leave no mapping, descriptor or thread', { skip }, async t => {
  const length = 100_000
  const arrays = [arrayOf(length), arrayOf(length)]
  const held = () => ({ descriptors: readdirSync('/proc/self/fd').length, threads: readdirSync('/proc/self/task').length })
  const generation = async () => {
    const sums = arrays.map(array => createTcpAllreduce(array))
    await link(sums, 0, 1)
    await link(sums, 1, 0)
    for (const [rank, sum] of sums.slice(0, rng.int(3)).entries()) sum.run(ringOf(rank, length), () => {})
    for (const sum of rng.int(2) === 0 ? sums : sums.reverse()) sum.close()
  }
  await generation()
  const [before, mappings] = [held(), liveMappings()]
  for (let i = 0; i < 1000; i++) await generation()
  // Node.js starts its own threads, and earlier tests' arenas are collected meanwhile. A leak would amount to hundreds.
  const after = held()
  t.ok(after.descriptors < before.descriptors + 10 && after.threads < before.threads + 10, JSON.stringify({ before, after }))
  t.ok(liveMappings() <= mappings)
})

t.test('traffic counts the bytes that got through, also in the middle of a sum', { skip }, async t => {
  const floats = 2 ** 23
  const sums = [0, 1].map(() => createTcpAllreduce(arrayOf(floats)))
  t.teardown(() => {
    for (const sum of sums) sum.close()
  })
  await link(sums, 0, 1)
  const sent = run(sums[0], whole('send', 1, floats))
  const sending = () => sums[0].traffic()[0]
  while (sending().bytes < 1000) await new Promise(setImmediate)
  t.ok(sending().bytes < 4 * floats)
  await Promise.all([sent, run(sums[1], whole('place', 0, floats))])
  t.same(sums[1].traffic(), [{ peer: 0, bytes: sums[0].bytesSent, retransmitting: false }])
})

/** Rounds a finite float32 to the nearest bfloat16, and ties to the even one. */
function roundAll(values: Float32Array): Float32Array {
  const bits = new Uint32Array(values.slice().buffer)
  return new Float32Array(bits.map(word => (word + 0x7fff + ((word >>> 16) & 1)) & 0xffff0000).buffer)
}

t.test("bfloat16 is added in float32 in the algorithm's order, and rounded once", { skip }, async t => {
  for (const [name, world, length] of [
    ['ring', 2, 1_200_001],
    ['ring', 5, 3],
    ['halving-doubling', 4, 1 + rng.int(200_000)],
    ['recursive-doubling', 8, 4001]
  ] as const) {
    const ranks = Array.from({ length: world }, (_, rank) => rank)
    const algorithm = algorithmNamed(name, { nodes: ranks.map(String), length })
    const arrays = ranks.map(() => arrayOf(length))
    const sums = arrays.map(createTcpAllreduce)
    for (const from of ranks) for (const to of ranks) if (from !== to) await link(sums, from, to)
    const slices = sumOrder(algorithm, world, length)
    const plans = ranks.map(rank =>
      collectingSchedules(algorithm, ranks, rank).map((own, i) => ({
        ...own,
        codec: 'bf16' as const,
        start: slices[i].start,
        end: slices[i].end
      }))
    )
    for (const round of [1, 2]) {
      // Large terms that cancel make the result depend on the order.
      for (const array of arrays) array.set(array.map(() => [rng.float() - 0.5, 2 ** 24, -(2 ** 24)][rng.int(3)]))
      const terms = arrays.map(roundAll)
      const expected = new Float32Array(length)
      for (const { start, end, order } of slices) {
        const stack: Float32Array[] = []
        for (const item of order) {
          const last = item === ADD ? stack.pop()! : terms[item].subarray(start, end)
          stack.push(item === ADD ? stack.pop()!.map((value, i) => value + last[i]) : last)
        }
        expected.set(roundAll(stack[0]), start)
      }
      t.same(await Promise.all(sums.map((sum, rank) => run(sum, plans[rank]))), Array(world).fill(undefined))
      t.ok(
        arrays.every(array => same(array, expected)),
        `${name} of ${world}, round ${round}`
      )
    }
    for (const order of [[], [0, 0, ADD], [0, ADD, 1], [0, world, ADD]]) {
      t.throws(() => sums[0].run([{ ...plans[0][0], order }], () => {}), /does not fit the terms/)
    }
    for (const sum of sums) sum.close()
  }
})

t.test('coded exponents keep every bit, save four bits of a usual value, and never lengthen a message', { skip }, async t => {
  const length = 70_001 + rng.int(5000)
  const arrays = [arrayOf(length), arrayOf(length)]
  const sums = arrays.map(createTcpAllreduce)
  await link(sums, 0, 1, randomBytes(32), true)
  const bits = new Uint32Array(arrays[0].buffer, 0, length)
  const usual = () => new Uint32Array(arrays[0].map(() => rng.float() - 0.5).buffer)
  const anyBits = () => rng.int(2 ** 16) * 2 ** 16 + rng.int(2 ** 16)
  const cases = [
    ['usual values', usual(), 3.9],
    ['zeros and subnormal values', usual().map(word => [word, 0, 2 ** 31, 5][rng.int(4)]), 3.9],
    ['some tiny values', usual().map(word => (rng.int(10) === 0 ? word & 0x8fffffff : word)), 3],
    ['a NaN and an infinity', usual().with(7, 0xffc00123).with(20_000, 0x7f800000), 2],
    ['any bits', bits.map(anyBits), 0]
  ] as const
  async function transfer(form: Partial<TcpSlice>, isCoded: boolean) {
    const before = sums[0].bytesSent
    sums[0].codesExponents = isCoded
    arrays[1].fill(1)
    const slices = [...whole('send', 1, length), ...whole('place', 0, length)]
    t.same(await Promise.all(sums.map((sum, rank) => run(sum, [{ ...slices[rank], ...form }]))), [undefined, undefined])
    return { bytes: sums[0].bytesSent - before, values: arrays[1].slice() }
  }
  for (const [name, words, savedBits] of cases) {
    bits.set(words)
    for (const form of [{}, { codec: 'bf16' }] as Partial<TcpSlice>[]) {
      const [plain, coded] = [await transfer(form, false), await transfer(form, true)]
      t.ok(same(coded.values, form.codec ? plain.values : arrays[0]), name)
      t.ok((8 * (plain.bytes - coded.bytes)) / length >= savedBits, `${coded.bytes} of ${plain.bytes} bytes`)
    }
  }
  for (const sum of sums) sum.close()
})

t.test('a coded message that ends early is not added', { skip }, async t => {
  // The last length has room for the codes, which are all escapes.
  for (const length of [0, 3, 100, 3504]) {
    const array = arrayOf(1000)
    const receiver = createTcpAllreduce(array)
    const [near, far] = await connection()
    receiver.attach(0, 'receive', far, null, { hasLengths: true })
    near.write(Buffer.concat([Buffer.from(Uint32Array.of(length).buffer), Buffer.alloc(length, 0xff)]))
    t.match(await run(receiver, whole('reduce', 0, 1000)), { problem: /too short/ })
    t.ok(array.every(value => value === 0))
    receiver.close()
    near.destroy()
  }
})

t.test('exponents are coded only while large sums wait for the link', async t => {
  const limit = new LinkLimit()
  const after = (bytes: number, waitedMs: number) => {
    limit.add(bytes, { ms: 1000, waitedMs })
    return limit.isReached
  }
  t.same([after(100, 999), after(5e8, 600), after(5e8, 900), after(5e8, 600), after(5e8, 200)], [false, false, true, true, false])
  t.same([after(1.2e8, 400), after(1.2e8, 200), after(1.2e8, 50)], [true, true, false], 'at 1 Gbit/s, shorter waits are enough')
})

t.test('a key is replaced after 2¹⁹ messages', { skip }, async t => {
  const [key, count] = [randomBytes(32), 2 ** 19]
  /** Encrypts zeros, and appends the tag. */
  const sealed = (secret: Buffer, number: number, bytes: number) => {
    const nonce = Buffer.alloc(12)
    nonce.writeBigUInt64BE(BigInt(number), 4)
    const cipher = createCipheriv('aes-256-gcm', secret, nonce)
    return Buffer.concat([cipher.update(Buffer.alloc(bytes)), cipher.final(), cipher.getAuthTag()])
  }
  const nextKey = sealed(key, Number.MAX_SAFE_INTEGER, 32).subarray(0, 32)
  const sum = createTcpAllreduce(arrayOf(count + 1))
  const [near, far] = await connection()
  sum.attach(1, 'send', near, key)
  const received = far.toArray()
  t.equal(await run(sum, [{ ...whole('send', 1, count + 1)[0], pieceFloats: 1 }]), undefined)
  sum.close()
  const expected = Buffer.concat([sealed(key, count - 1, 4), sealed(nextKey, count, 4)])
  t.same(Buffer.concat(await received).subarray(-expected.length), expected)
})
