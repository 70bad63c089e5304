import t from 'tap'
import { JobSteps, stepsTaken } from '../../../training/trainer/loops/job-steps.ts'

t.test('checkpoint numbers keep increasing when a slow trainer takes over from a fast one', t => {
  const steps = new JobSteps()
  steps.setFurthest(10)
  t.equal(steps.count(12), 12, 'the one that is furthest goes by its own')
  const slow = new JobSteps()
  slow.setFurthest(1000)
  t.equal(slow.count(400), 1000)
  slow.setFurthest(420)
  t.equal(slow.count(420), 1020, 'the fast one has died')
  slow.setFurthest(2000)
  t.equal(slow.count(450), 2000)
  t.end()
})

t.test("the job's step count follows from the samples, whichever trainer trained them", async t => {
  let samples = 320
  const progress = { step: 30, epoch: 5, position: 0 }
  const first = stepsTaken({ batch: 8, accumulate: 1 }, 2, () => samples, { progress })
  const second = stepsTaken({ batch: 4, accumulate: 2 }, 4, () => samples, { progress, taken: 20 })
  const third = stepsTaken({ globalBatch: 64, accumulate: 1 }, 2, () => samples)
  samples += 64
  t.same([first(), second(), third()], [34, 22, 6], 'a late joiner counts the earlier steps')
})
