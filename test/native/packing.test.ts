// What the native allreduce leaves out of its messages. Shared memory stands in for RDMA, whose rings have the same pipe.
import { randomBytes } from 'node:crypto'
import { once } from 'node:events'
import { type AddressInfo, connect, createServer, type Socket } from 'node:net'
import t, { type Test } from 'tap'
import { createArena, createTcpAllreduce, type TcpAllreduce, type TcpSlice, tcpAllreduceAvailable } from '../../native/index.ts'
import { createShmLink } from '../../native/shm.ts'
import { bytesOf } from '../../training/engines/arenas.ts'
import { seeded } from './cases.ts'

const { seed, rng } = seeded()
const skip = !tcpAllreduceAvailable && 'no native layer'
const LENGTH = 140_000 + rng.int(5000)
const RING_BYTES = 2 ** 20
const PACKS = { packs: true }
// The server also keeps the process alive, which an allreduce does not.
const server = createServer({ pauseOnConnect: true }).listen(0, '127.0.0.1')
await once(server, 'listening')
t.teardown(() => void server.close())
t.comment('seed', seed)

const run = (sum: TcpAllreduce, slices: TcpSlice[]) => new Promise(resolve => sum.run(slices, resolve))
const filled = (value: (i: number) => number) => new Float32Array(LENGTH).map((_, i) => value(i))
const withBits = (values: Float32Array, change: (word: number) => number) =>
  new Float32Array(new Uint32Array(values.buffer).map(change).buffer)
const usual = () => filled(() => Math.tan(rng.float() - 0.5))
const bfloats = () => withBits(usual(), word => word & 0xffff0000)
const tenthRows = (values: Float32Array, width: number) => values.map((value, i) => (Math.floor(i / width) % 10 === 9 ? value : 0))
const planOf = (kind: 'send' | 'place' | 'reduce', form: Partial<TcpSlice> = {}): TcpSlice[] => [
  { start: 0, end: LENGTH, actions: [{ kind, peer: 0, step: 0 }], ...form }
]

function weightedSum(...weights: number[]): Float32Array {
  const terms = weights.map(bfloats)
  return filled(i => weights.reduce((sum, weight, k) => sum + weight * terms[k][i], 0))
}

async function connection(): Promise<[Socket, Socket]> {
  const near = connect((server.address() as AddressInfo).port, '127.0.0.1').pause()
  const [[far]] = await Promise.all([once(server, 'connection'), once(near, 'connect')])
  return [near, far]
}

function rank(t: Test) {
  const array = createArena(4 * LENGTH).floats(0, LENGTH)
  const sum = createTcpAllreduce(array)
  t.teardown(() => sum.close())
  return { array, sum }
}

/** Returns a function that sends values to an array of -0, checks their bits there, and returns the bits that each took on the link. */
async function link(t: Test, kind: string) {
  const [from, to] = [rank(t), rank(t)]
  if (kind === 'rings') {
    const token = randomBytes(16)
    const links = [from, to].map(() => createShmLink(RING_BYTES, token))
    for (const [i, own] of links.entries()) own.attach(process.pid, links[1 - i].fd, RING_BYTES, token, () => {})
    for (const [i, { sum }] of [from, to].entries()) sum.attachRings(0, links[i].lend(), PACKS)
    for (const own of links) t.teardown(() => own.close())
  } else {
    const [[near, far], key] = [await connection(), randomBytes(32)]
    from.sum.attach(0, 'send', near, key, PACKS)
    to.sum.attach(0, 'receive', far, key, PACKS)
    from.sum.codesExponents = kind === 'slow TCP'
  }
  return async (values: Float32Array, sending = planOf('send'), receiving = planOf('place')) => {
    const before = from.sum.bytesSent
    from.array.set(values)
    to.array.fill(-0)
    const failures = await Promise.all([run(from.sum, sending), run(to.sum, receiving)])
    if (failures.some(Boolean) || Buffer.compare(bytesOf(to.array), bytesOf(values)) !== 0) t.fail('the values differ', { failures })
    return (8 * (from.sum.bytesSent - before)) / LENGTH
  }
}

/** Each case has the most bits for a value on a fast link and on a slow one. */
const CASES = [
  ['float32', usual(), 32.1, 28.2],
  ['zeros', filled(() => 0), 0.2, 0.2],
  ['wide rows', tenthRows(usual(), 384), 3.4, 3],
  ['narrow rows', tenthRows(usual(), 20), 5.5, 5],
  ['bfloat16', bfloats(), 16.2, 12.2],
  ['bfloat16 times a number of tokens', weightedSum(3 + rng.int(60_000)), 16.2, 12.2],
  ['rows of weighted bfloat16', tenthRows(weightedSum(12), 384), 1.8, 1.4],
  ['float16', withBits(usual(), word => word & 0xffffe000), 24.2, 17.5],
  ['a sum of weighted bfloat16', weightedSum(7, 6, 3), 32.1, 19.5],
  ['special values', weightedSum(3).map((value, i) => (i % 9000 ? value : [Infinity, NaN, -0, 1e-44, 0.1][(i / 9000) % 5])), 32.1, 22]
] as const

for (const kind of ['TCP', 'slow TCP', 'rings']) {
  t.test(`zeros and empty bits do not travel over ${kind}, and no bit changes`, { skip }, async t => {
    const transfer = await link(t, kind)
    for (const [name, values, fast, slow] of CASES) {
      const bits = await transfer(values)
      t.ok(bits <= (kind === 'slow TCP' ? slow : fast), `${name}: ${bits} bits`)
      for (const pieceFloats of [2 ** 17, 1 + rng.int(3000)])
        await transfer(values, planOf('send', { pieceFloats }), planOf('reduce', { pieceFloats }))
    }
    t.ok((await transfer(withBits(usual(), () => rng.int(2 ** 16) * 2 ** 16 + rng.int(2 ** 16)))) < 32.1, 'any bits')
    const rows = tenthRows(
      filled(() => 1 + rng.int(200)),
      384
    )
    for (const codec of ['bf16', 'fp16'] as const)
      t.ok((await transfer(rows, planOf('send', { codec }), planOf('place', { codec }))) < 2, `rows in ${codec}`)
  })
}

t.test('a slice without zeros is no longer searched, but is found later if it gains some', { skip }, async t => {
  const transfer = await link(t, 'TCP')
  const [plan, dense, zeros] = [planOf('send'), usual(), filled(() => 0)]
  const areShort: boolean[] = []
  for (let sum = 1; sum <= 140; sum++) areShort.push((await transfer(sum <= 8 ? dense : zeros, plan)) < 1)
  t.same(areShort, [...Array(127).fill(false), ...Array(13).fill(true)])
})

t.test('a message whose length has been altered is not added', { skip }, async t => {
  const [from, to, key] = [rank(t), rank(t), randomBytes(32)]
  const [[near, tap], [feed, far]] = [await connection(), await connection()]
  from.sum.attach(0, 'send', near, key, PACKS)
  to.sum.attach(0, 'receive', far, key, PACKS)
  from.array[0] = 1
  await run(from.sum, planOf('send'))
  from.sum.close()
  const sealed = Buffer.concat(await tap.toArray())
  sealed[0] ^= 4
  feed.write(sealed)
  t.match(await run(to.sum, planOf('reduce')), { problem: /not encrypted with the key/ })
  t.equal(to.array[0], 0)
  feed.destroy()
})
