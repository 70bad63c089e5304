import t from 'tap'
import { BoundaryTasks, dueAt, evaluatedEpoch, planBoundary } from '../../../training/trainer/session/step-boundaries.ts'
import { jobOf } from '../job/jobs.ts'

t.test('checkpoints and evaluations are due at their step intervals, or at the end of an epoch', async t => {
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

t.test('work that falls due during an evaluation runs once, after the next step', async t => {
  const started: { step: number; epoch: number | undefined; end(): void }[] = []
  let step = 0
  const tasks = new BoundaryTasks(jobOf({ evaluateEvery: 2 }).spec, 0, (_, epoch) => {
    const { promise, resolve } = Promise.withResolvers<void>()
    started.push({ step, epoch, end: resolve })
    return promise
  })
  const go = (to: number) => {
    for (; step < to;) tasks.after(++step)
  }
  go(7)
  t.same(
    started.map(d => d.step),
    [2],
    'no trainer waits for it'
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

t.test('an evaluation belongs to the epoch that has ended, even if the next one has started', async t => {
  t.equal(evaluatedEpoch({ step: 8, epoch: 1, position: 0 }), 0)
  t.equal(evaluatedEpoch({ step: 10, epoch: 1, position: 64 }, 0), 0)
  t.equal(evaluatedEpoch({ step: 10, epoch: 1, position: 64 }), 1)
  t.equal(evaluatedEpoch({ step: 0, epoch: 0, position: 0 }), 0)
})

t.test('a retry, the interval and a better score add to the schedule, and --own-results takes the epochs out of it', async t => {
  const quiet = { before: 9, step: 10, epochEnded: false, isRetryDue: false, isOverdue: false }
  t.same(planBoundary({}, { ...quiet, isOverdue: true }), { checkpoint: true, evaluate: false, timed: true })
  t.same(planBoundary({}, { ...quiet, isOverdue: true, isRetryDue: true }), { checkpoint: true, evaluate: false })
  t.same(planBoundary({}, { ...quiet, epochEnded: true, hasBetterScore: false }), { checkpoint: true, evaluate: false })
  t.same(planBoundary({ ownResults: true }, { ...quiet, epochEnded: true }), { checkpoint: false, evaluate: true })
  t.ok(planBoundary({ ownResults: true, checkpointEvery: 5 }, quiet).checkpoint)
  t.ok(planBoundary({ ownResults: true }, { ...quiet, isOverdue: true }).checkpoint)
})
