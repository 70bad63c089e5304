import t from 'tap'
import { StepTimes } from '../../../training/trainer/loops/step-times.ts'

t.test('exchange time starts when the gradients are ready, and includes an averaging round after the step', async t => {
  let now = 0
  const step = (times: StepTimes) => {
    times.stepRequested()
    times.computeStarted()
    now += 6
    times.exchangeStarted()
    now += 4
    times.computeFinished()
    now += 3
    const spent = times.exchangeFinished()
    now += 1
    const updateMs = times.updateFinished()
    now += 20
    return { ...spent, updateMs }
  }
  const clock = { now: () => now }
  const inStep = new StepTimes(clock, false)
  t.same([step(inStep), step(inStep)], new Array(2).fill({ exchangeMs: 3, aheadMs: 4, updateMs: 1 }))
  const rounds = new StepTimes(clock, true)
  t.same(
    [step(rounds), step(rounds)].map(({ exchangeMs }) => exchangeMs),
    [3, 23]
  )
})
