// runs long
import t from 'tap'
import { aggregate, aggregationNamed } from '../../../training/exchange/aggregation.ts'
import { descend, type Lie, SIZE, seed, train } from './descent.ts'

t.comment('seed', seed)

t.test('robust aggregation of parameter deltas excludes a Byzantine rank', async t => {
  const lie = (rank: number, gradients: Float32Array) => rank === 3 && gradients.fill(1e4, 0, SIZE)
  t.ok(descend('local-sgd', { h: 2, aggregate: 'median' }, 0.1, 60, lie).error < 0.5)
  t.ok(descend('local-sgd', { h: 2 }, 0.1, 60, lie).error > 100)
})

t.test('a rank that lies about its sample count defeats no rule', async t => {
  for (const claim of [Number.NaN, -6, 0, Number.POSITIVE_INFINITY, 1e30]) {
    const lie: Lie = (rank, gradients) => {
      if (rank !== 6) return
      gradients.fill(1e4, 0, SIZE)
      gradients.set([Number.NaN, claim, claim], SIZE)
    }
    for (const [aggregate, bound] of [
      ['median', 0.3],
      ['trimmed-mean:1', 0.3],
      ['centered-clipping:30', 0.3],
      ['krum:1', 0.5]
    ] as const) {
      const { error } = train(7, { aggregate }, 40, 0.2, lie)
      t.ok(error < bound, `${aggregate} with one of seven that claims ${claim} samples: ${error}`)
    }
    t.ok(descend('local-sgd', { h: 2, aggregate: 'median' }, 0.1, 40, (rank, ...all) => lie(rank * 2, ...all)).error < 0.5)
  }
})

t.test('ranks without samples are ignored, and the step statistics are summed if the ranks agree', async t => {
  const [vector, tail] = [Float32Array.of(7, 7), new Float32Array(2)]
  const say = (vectors: number[][], tails: number[][]) => {
    const all = { vectors: vectors.map(v => Float32Array.from(v)), tails: tails.map(v => Float32Array.from(v)), samples: 1 }
    aggregate(aggregationNamed('median'), all, vector, tail)
    return [[...vector], [...tail]]
  }
  const [zero, none] = [
    [0, 0],
    [0, 0]
  ]
  t.same(say([[1, 2], zero, zero, [1, 2], [1, 2]], [[5, 4], none, none, [5, 4], [5, 4]]), [
    [1, 2],
    [15, 12]
  ])
  t.same(say([zero, zero], [none, [1, Number.NaN]]), [[1, 2], none], 'without any samples, the last result is kept')
})

t.test('the median and trimmed mean exclude Byzantine ranks, and a NaN vector does not affect centred clipping', async t => {
  const vectors = [1, 2, 3, 1000, -1000].map(x => Float32Array.of(x, -x))
  const of = (name: string, from = Float32Array.of(0, 0), all = vectors) => {
    aggregationNamed(name).combine(all, from)
    return from
  }
  t.same(of('median'), Float32Array.of(2, -2))
  t.same(of('trimmed-mean:1'), Float32Array.of(2, -2))
  t.same(of('krum:2'), Float32Array.of(1, -1))
  for (const liar of [Number.NaN, Number.POSITIVE_INFINITY, 3e38]) {
    const lies = [Float32Array.of(liar, 0), ...vectors.slice(0, 4)]
    t.same(of('krum:1', Float32Array.of(0, 0), lies), Float32Array.of(2, -2), `Krum does not follow ${liar}`)
  }
  t.same(of('centered-clipping:1', Float32Array.of(5, 5), [Float32Array.of(Number.NaN, 0), Float32Array.of(5, 5)]), Float32Array.of(5, 5))
})

t.test('under the inner-product attack by 6 of 15 ranks, Krum fails and centred clipping with trainer momentum holds', async t => {
  const attack = (rank: number, gradients: Float32Array, honest: Float32Array) => {
    if (rank < 6) for (let i = 0; i < SIZE; i++) gradients[i] = -0.3 * honest[i]
  }
  const quiet = train(15, { aggregate: 'centered-clipping:30', 'trainer-momentum': 0.9 }, 50, 0.2, () => {}).error
  const clipped = train(15, { aggregate: 'centered-clipping:30', 'trainer-momentum': 0.9 }, 50, 0.2, attack).error
  const krum = train(15, { aggregate: 'krum:6' }, 50, 0.2, attack).error
  t.comment('error without the attack', quiet, 'clipping', clipped, 'Krum', krum)
  t.ok(clipped < quiet + 0.2, `${clipped} beside ${quiet}`)
  t.ok(krum > 2 * clipped, `${krum}`)
})
