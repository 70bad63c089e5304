import t from 'tap'
import { createView, observe, progressLine } from '../../library/job-view.ts'
import type { JobEvent } from '../../node/service-types.ts'

t.test("a pipeline's progress shows how long each stage waits, and its end shows the means", async t => {
  const view = createView({ job: 'job', epochs: 1, epochSize: 100 })
  const report = (step: number, stage: number, stageWaitMs: number): JobEvent => ({
    ...{ type: 'metrics', job: 'job', trainer: `trainer ${stage}`, rank: stage, step, epoch: 0, samples: step, loss: 1, time: step },
    ...{ samplesPerSecond: 1, bytesSent: 0, computeMs: 200, exchangeMs: 0, stage, stageWaitMs }
  })
  for (const event of [report(1, 1, 100), report(1, 0, 60), report(2, 0, 20), report(2, 1, 60)]) observe(view, event)
  t.match(progressLine(view), /stages wait 10\/30 %$/)
  const lines = observe(view, { type: 'state', job: 'job', state: 'done' }).map(({ text }) => text)
  t.same(lines, ['waited for other stages: stage 1 20 %, stage 2 40 %', 'done'])
})
