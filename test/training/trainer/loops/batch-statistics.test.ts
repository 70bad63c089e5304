import { setImmediate } from 'node:timers/promises'
import t from 'tap'
import { createRng } from '../../../../common/index.ts'
import { BatchStatistics } from '../../../../training/trainer/loops/batch-statistics.ts'
import { decodeMessage } from '../../../../training/trainer/network/messages.ts'
import { testSeed } from '../../../seed.ts'

function group(count: number) {
  const members = Array.from({ length: count }, (_, rank) => ({ trainer: String(rank) }))
  const sizes: number[] = []
  const ranks = members.map(({ trainer: self }, rank) => {
    const channel = to => ({
      message(bytes) {
        sizes.push(bytes.length)
        queueMicrotask(() => ranks[to].receive(self, decodeMessage(bytes)))
      }
    })
    const generation = { record: { generation: 1, members }, rank, signal: new AbortController().signal }
    return new BatchStatistics({ peers: { self, channel } }, generation)
  })
  return { ranks, sizes }
}

const seed = testSeed()
t.test(`vectors with any share of zeros are summed (SEED=${seed})`, async t => {
  const rng = createRng(seed)
  const { ranks, sizes } = group(4)
  for (const length of [1, 7996, 7997, 20_000 + rng.int(100)]) {
    const vectors = [0, 0.02, 0.3, 1].map(share => Float64Array.from({ length }, () => (rng.float() < share ? 1 + rng.int(99) : 0)))
    vectors[1][rng.int(length)] = Number.NaN
    const expected = vectors.reduce((sum, vector) => sum.map((value, i) => value + vector[i])).join()
    await Promise.all(ranks.map((rank, i) => rank.allreduce(1, vectors[i])))
    t.ok(
      vectors.every(vector => vector.join() === expected),
      `of length ${length}`
    )
  }
  t.ok(Math.max(...sizes) <= 2 ** 16)
  await Promise.all(ranks.map((rank, i) => t.rejects(rank.allreduce(1, new Float32Array(1 + i)), /the same normalization layers/)))
})

t.test('a rank that gathers sends only its own row, in one message to each other rank', async t => {
  const { ranks, sizes } = group(64)
  await Promise.all(ranks.map((rank, i) => rank.allreduce(1, new Float64Array(64 * 257).fill(1, 257 * i, 257 * i + 20))))
  t.equal(sizes.length, 64 * 63)
  t.ok(Math.max(...sizes) < 8 * 30)
})

t.test('a sum that has begun with the gradients needs no further meeting, and stays apart from the sums within the step', async t => {
  const [fast, slow] = group(2).ranks
  fast.finish(1, 0)
  fast.beginSumAfter(1, Float64Array.of(1))
  const [within, ofSlow, ofFast] = [Float64Array.of(5), Float64Array.of(2), Float64Array.of(1)]
  await slow.allreduce(1, within)
  await setImmediate()
  slow.finish(1, 0)
  await slow.after(1).allreduce(ofSlow)
  await fast.after(1).allreduce(ofFast)
  t.same([...within, ...ofSlow, ...ofFast], [5, 3, 3])
})
