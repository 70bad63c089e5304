import t from 'tap'
import { nextStepSize, samplesPerWorker } from '../../../training/spec/spec.ts'

t.test('the asynchronous parts of a global batch differ by at most one sample', async t => {
  const wrong: string[] = []
  for (let globalBatch = 1; globalBatch <= 70; globalBatch++) {
    for (let trainers = 1; trainers <= 12; trainers++) {
      const limit = samplesPerWorker({ globalBatch, batch: 1, accumulate: 1 }, 1, trainers)
      const parts: number[] = []
      for (let rest = globalBatch; rest > 0; rest -= parts.at(-1)!) parts.push(nextStepSize({ globalBatch }, rest, limit))
      const [least, most] = [Math.min(...parts), Math.max(...parts)]
      const isRight = most - least <= 1 && most <= limit && parts.reduce((sum, size) => sum + size) === globalBatch
      if (!isRight) wrong.push(`${globalBatch} samples on ${trainers} trainers: ${parts}`)
    }
  }
  t.same(wrong, [])
})

t.test("a trainer's own batch keeps its size", async t => {
  t.same([nextStepSize({}, 9, 8), nextStepSize({}, 1, 8)], [8, 1])
})
