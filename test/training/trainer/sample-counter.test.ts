import t from 'tap'
import { type Progress, samplesOf } from '../../../jobs/records.ts'
import { SampleCounter } from '../../../training/trainer/loops/sample-counter.ts'

const SIZE = 20

/** Takes one step of 10 assigned samples for each of `samples`, and commits them together. */
function round(from: Progress, samples: number[]) {
  const counter = new SampleCounter(SIZE)
  let progress = from
  for (const _ of samples) {
    const { step, epoch, position } = progress
    const after = position + 10 < SIZE ? { epoch, position: position + 10 } : { epoch: epoch + 1, position: 0 }
    progress = counter.step(progress, { step: step + 1, ...after })
  }
  return counter.commit(progress, samples)
}

t.test('a round that spans several epochs counts each of them separately', async t => {
  const { progress, epochs } = round({ step: 0, epoch: 0, position: 0 }, [10, 9, 10, 10, 8])
  t.same(epochs, [
    { epoch: 0, samples: 19 },
    { epoch: 1, samples: 20 }
  ])
  t.equal(samplesOf(progress, SIZE), 47)
  const next = round(progress, [10])
  t.same(next.epochs, [{ epoch: 2, samples: 18 }], 'a new generation continues from the counts in the progress')
  t.equal(samplesOf(next.progress, SIZE), 57)
})

t.test('a checkpoint without a count continues from its position', async t => {
  t.strictSame(round({ step: 3, epoch: 1, position: 10 }, [10]), {
    progress: { step: 4, epoch: 2, position: 0, counted: 20 },
    epochs: [{ epoch: 1, samples: 20 }]
  })
})

t.test('an epoch that the script ends early tells the samples that it has skipped from those that were lost', async t => {
  const start = { step: 0, epoch: 0, position: 0 }
  const expected = [{ epoch: 0, samples: 9, skipped: 10 }]
  const counter = new SampleCounter(SIZE)
  t.same(counter.skipRestOfEpoch(round(start, [9]).progress).epochs, expected)
  const { progress } = counter.skipRestOfEpoch(counter.step(start, { step: 1, epoch: 0, position: 10 }))
  t.same(counter.commit(progress, [9]).epochs, expected, 'also within a round')
})
