import t from 'tap'
import { BoundaryTasks, dueAt, evaluatedEpoch } from '../../../../actors/training/trainer/loops/step-boundaries.ts'
import { jobOf } from '../job/jobs.ts'

t.test('a checkpoint and a score are due every so many steps, or where an epoch ends', async t => {
  const spec = { checkpointEvery: 10, evaluateEvery: 4 }
  const due = Array.from({ length: 20 }, (_, i) => dueAt(spec, i, i + 1, false))
  t.same(
    due.flatMap((d, i) => (d.evaluate ? [i + 1] : [])),
    [4, 8, 12, 16, 20]
  )
  t.same(
    due.flatMap((d, i) => (d.checkpoint ? [i + 1] : [])),
    [10, 20]
  )
  t.same(dueAt(spec, 9, 10, true), { checkpoint: true, evaluate: false }, 'what is due by steps is not due by epochs')
  t.same(dueAt({}, 9, 10, false), { checkpoint: false, evaluate: false })
  t.same(dueAt({}, 9, 10, true), { checkpoint: true, evaluate: true })
  t.same(dueAt(spec, -1, 0, false), { checkpoint: false, evaluate: false })
  t.same(
    dueAt({ ...spec, evaluateFirst: true }, -1, 0, false),
    { checkpoint: false, evaluate: true },
    'a model may be scored before it is trained'
  )
})

t.test('what falls due while the model is scored is due after the next step, once', async t => {
  const started: { step: number; epoch: number | undefined; end(): void }[] = []
  let step = 0
  const tasks = new BoundaryTasks(jobOf({ evaluateEvery: 2 }).spec, 0, (_, epoch) => {
    const { promise, resolve } = Promise.withResolvers<void>()
    started.push({ step, epoch, end: resolve })
    return promise
  })
  const go = (to: number) => {
    for (; step < to; ) tasks.after(++step)
  }
  go(7)
  t.same(
    started.map(d => d.step),
    [2],
    'nobody waits for it'
  )
  tasks.epochOver(0)
  started[0]!.end()
  await tasks.idle()
  go(9)
  t.match(started, [
    { step: 2, epoch: undefined },
    { step: 8, epoch: 0 }
  ])
})

t.test('a score belongs to the epoch that has ended, also where the next one has begun', async t => {
  t.equal(evaluatedEpoch({ step: 8, epoch: 1, position: 0 }), 0)
  t.equal(evaluatedEpoch({ step: 10, epoch: 1, position: 64 }, 0), 0)
  t.equal(evaluatedEpoch({ step: 10, epoch: 1, position: 64 }), 1)
  t.equal(evaluatedEpoch({ step: 0, epoch: 0, position: 0 }), 0)
})
