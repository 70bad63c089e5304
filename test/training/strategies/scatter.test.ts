// Tests allreduce with dense codecs, in which one rank sums and re-encodes each slice.
import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { strategyNamed } from '../../../training/strategies/index.ts'
import { names, seed } from './descent.ts'
import { World } from './harness.ts'

t.comment('seed', seed)

const TAIL = 3

/** Runs one step of p ranks, one of which has no samples. Returns each rank's input, the applied update, and the most bytes sent. */
function once(p: number, size: number, options: object, statistics = 0) {
  const rng = createRng(`${seed}/${p}/${size}`)
  const given = names(p).map((_, rank) =>
    Float32Array.from({ length: size + TAIL }, () => (rank === 1 ? 0 : rng.normal() * 2 ** rng.int(8)))
  )
  const applied: Float32Array[] = []
  const strategy = strategyNamed('allreduce')
  const world = new World({
    strategy,
    options: { ...options },
    rng,
    size,
    tail: TAIL,
    statistics,
    samples: ({ name }) => (name === 't01' ? 0 : 1),
    engine: {
      gradients: ({ name, arenas }) => arenas.gradients.set(given[Number(name.slice(1))]),
      apply: ({ arenas }) => applied.push(arenas.gradients.slice())
    }
  })
  for (const name of names(p)) world.add(name).lastStep = 1
  world.group(1, names(p), () => 0)
  t.ok(world.run(() => world.alive.every(x => x.applied === 1 && strategy.settled(x.state)), 100_000))
  return { given, applied, bytes: Math.max(...world.alive.map(x => x.bytesSent)) }
}

const largest = (x: Float32Array) => x.reduce((most, v) => Math.max(most, Math.abs(v)), 0)
const norm = (x: Float32Array) => Math.hypot(...x)

for (const [codec, share, of] of [
  ['none', 0, largest],
  ['fp16', 2 ** -11, largest],
  ['bf16', 2 ** -8, largest],
  ['int8', 1 / 254, largest],
  ['qsgd', 1 / 127, norm]
] as const) {
  t.test(`${codec}: all ranks get the same bits, within two roundings of the sum, and the step statistics are exact`, async t => {
    for (let p = 2; p <= 8; p++) {
      const rng = createRng(`${seed}/${codec}/${p}`)
      for (const size of [1 + rng.int(p + 2), 2 * rng.int(200) + 1 + p]) {
        const statistics = Math.min(size - 1, rng.int(p))
        const coded = size - statistics
        const { given, applied } = once(p, size, { codec }, statistics)
        const [sum, ...others] = applied
        for (const other of others) t.same(other, sum, `p ${p}, n ${size}`)
        const plain = new Float64Array(size + TAIL)
        for (const x of given) for (const [i, v] of x.entries()) plain[i] += v
        const parts = given.reduce((all, x) => all + share * of(x.subarray(0, coded)), 0)
        const bound = parts + share * (of(Float32Array.from(plain.subarray(0, coded))) + parts * (of === norm ? Math.sqrt(coded) : 1))
        const rounding = 1e-6 * given.reduce((all, x) => all + largest(x), 0)
        const off = plain.map((x, i) => Math.abs(x - sum[i]))
        t.ok(Math.max(...off.subarray(0, coded)) <= bound + rounding, `p ${p}, n ${size}: ${Math.max(...off)} of ${bound}`)
        t.ok(Math.max(...off.subarray(coded)) <= rounding, 'statistics and tail travel as they are')
      }
    }
  })
}

t.test('the traffic is what the codec specifies, for any number of ranks', async t => {
  const size = 32_768
  for (const [codec, share] of [
    ['fp16', 0.5],
    ['bf16', 0.5],
    ['int8', 0.25],
    ['qsgd', 0.25]
  ] as const) {
    for (const p of codec === 'fp16' ? [2, 3, 5, 8] : [8]) {
      const plain = (2 * (p - 1) * 4 * (size + TAIL)) / p
      const { bytes } = once(p, size, { codec })
      t.ok(bytes <= (share + 0.02) * plain, `${codec}, ${p} ranks: ${bytes} of ${plain}`)
    }
  }
})
