import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { realRun } from '../../../experiments/compare/real-run.ts'
import { reportedRuns } from '../../../experiments/compare/runs.ts'
import { Tally } from '../../../experiments/compare/tally.ts'
import { evaluatorOf } from '../../../experiments/simulator/index.ts'
import type { JobEvent } from '../../../node/service-types.ts'
import { divergenceMessage } from '../../../training/spec/failure-message.ts'
import { embedder, FakeNode, goodRun } from '../../cli/fake-node.ts'
import { TestWorld } from '../../cli/world.ts'
import { experiment, versions } from './fixtures.ts'

const job = 'job-1'
const members = ['t0', 't1']
const scorer = evaluatorOf(job, members)!
const other = members.find(trainer => trainer !== scorer)!

/** A step that ended `time` ms after the run began. */
function step(trainer: string, step: number, time: number, loss = 1): JobEvent {
  const figures = { samples: 10 * time, bytesSent: 100 * step, samplesPerSecond: 1, computeMs: 10, exchangeMs: 0 }
  return { type: 'metrics', job, trainer, rank: 0, step, epoch: 0, loss, ...figures, time: 1_000_000 + time }
}
const group = (...members: string[]): JobEvent => ({ type: 'generation', job, generation: 1, members, reason: 'lost 1' })
const scored = (step: number, loss: number): JobEvent => ({ type: 'evaluation', job, epoch: 0, step, accuracy: 0.5, loss })
const done: JobEvent = { type: 'state', job, state: 'done' }

/** Returns the outcome of a run of `strategy` that reports `events`. */
async function run(strategy: string, ...events: JobEvent[]) {
  const world = new TestWorld()
  try {
    const e = experiment({
      mode: 'real',
      strategies: [strategy],
      data: 'digits?train=20&test=10',
      samples: 20,
      trainers: 2,
      target: { loss: 1 }
    })
    const [spec] = reportedRuns(e, new Map())
    const start = async () => new FakeNode({ stateDir: world.folder, events })
    return await realRun({ spec: spec!, versions, machine: 'here', start, signal: AbortSignal.timeout(60_000) })
  } finally {
    await world.close()
  }
}

t.test('an evaluation belongs to the step after which it started, whatever other trainers did meanwhile', async t => {
  const meanwhile = [20, 30, 40].map((time, i) => step(other, i + 2, time))
  const outcome = await run(
    'gossip',
    // A slow trainer's reports arrive late.
    ...[group(...members), step(other, 1, 10), ...meanwhile, step(scorer, 1, 10), scored(1, 1)],
    ...[step(scorer, 2, 50), step(other, 5, 60), scored(2, 0.5), done]
  )
  if ('error' in outcome) throw new Error(outcome.error)
  const { points, timeToTarget, time } = outcome.result
  t.match(points, [
    { time: 10, samples: 100, updates: 1, bytes: 200 },
    { time: 60, samples: 600, updates: 4, bytes: 700 }
  ])
  t.same([timeToTarget, time], [10, 60])
  t.same(
    outcome.metrics!.filter(line => line.type === 'evaluation').map(line => line.time),
    [10, 60]
  )
})

t.test('a run whose trainers change after its first step has failed', async t => {
  const begin = [group('t0'), group(...members), step('t0', 1, 10)]
  t.match(await run('gossip', ...begin, group('t1'), step('t1', 1, 20), scored(1, 1), done), {
    error: /the set of trainers changed during the run \(lost 1\)/
  })
  t.notOk('error' in (await run('gossip', ...begin, group('t1', 't0'), scored(1, 1), done)), 'the same trainers may be reported again')
})

t.test('under churn, an evaluation keeps its time when the evaluator changes, and a new trainer counts only its own steps', async t => {
  const [spec] = reportedRuns(experiment({ strategies: ['dc-asgd'], churn: { mtbf: 1000, repair: 0 } }), new Map())
  const tally = new Tally(job, spec!)
  const events = [group(...members), step(scorer, 1, 10), scored(1, 2), group(other), step(other, 1, 40), scored(1, 1)]
  for (const event of [...events, step('new', 100, 45), step(other, 2, 50), scored(2, 0.5)]) tally.add(event)
  t.equal(tally.result().updates, 4)
  t.same(
    tally.result().points.map(point => point.time),
    [10, 40, 50]
  )
})

t.test('a real run diverges by the same rule as a simulated one: its loss reaches twenty times the first', async t => {
  const diverged = async (...losses: number[]) => {
    const steps = losses.map((loss, i) => step('t0', i + 1, 10 * (i + 1), loss))
    const outcome = await run('allreduce', group(...members), ...steps, scored(losses.length, 2), done)
    return 'result' in outcome && [outcome.result.diverged, outcome.result.loss]
  }
  t.same(await diverged(2, 39, 2), [false, 2])
  t.same(await diverged(2, 41, 2), [true, undefined])
  t.same(await diverged(2, Number.NaN, 2), [true, undefined])
})

t.test('a job that fails by diverging is a diverged run, and one that fails otherwise is an error', async t => {
  const failing = (message: string) => run('allreduce', group(...members), step('t0', 1, 1), { ...done, state: 'failed', message })
  t.match(await failing(divergenceMessage(2, 'the optimizer state holds NaN')), { result: { diverged: true, samples: 10 } })
  t.match(await failing('the disk is full'), { error: /failed: the disk is full/ })
})

t.test('all variants of a real comparison train on what the largest one has', async t => {
  const world = new TestWorld()
  t.teardown(() => world.close())
  const { started, startEmbedded } = embedder(world.folder, { events: goodRun() })
  world.startEmbedded = startEmbedded
  const strategies = '[{ strategy: allreduce, label: one, trainers: 1 }, { strategy: allreduce, label: two, trainers: 2 }]'
  const settings = `mode: real\nseeds: 1\nsamples: 20\ndata: digits?train=20&test=10\nstrategies: ${strategies}\n`
  writeFileSync(join(world.folder, 'x.yaml'), settings)
  t.equal(await world.mesh('compare', 'x.yaml', '--no-baselines', '--json'), 0, world.stderr.text)
  t.same(
    started.map(({ options: { trainers, device } }) => [trainers, device]),
    [
      [2, undefined],
      [1, 'cpu'],
      [2, 'cpu']
    ]
  )
})
