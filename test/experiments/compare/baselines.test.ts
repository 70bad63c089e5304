import t from 'tap'
import { runBaselines } from '../../../experiments/compare/baselines.ts'
import { experimentOf } from '../../../experiments/compare/experiment.ts'
import { warningsOf } from '../../../experiments/compare/report/warnings.ts'
import { summaryOf } from '../../../experiments/compare/report/write.ts'
import { reportedRuns } from '../../../experiments/compare/runs.ts'
import { simulatedRun } from '../../../experiments/compare/simulated-run.ts'
import type { Experiment, RunResult, RunSpec } from '../../../experiments/compare/types.ts'
import { experiment, result, study, versions } from './fixtures.ts'

const small = {
  model: 'mlp?hidden=4',
  data: 'digits?train=96&test=16',
  trainers: 4,
  batch: 6,
  samples: 192,
  seeds: 1,
  evaluations: 2,
  network: 'ideal'
}
const simulated = (spec: RunSpec) => simulatedRun(spec, { versions, onMetric: () => {} })

async function compared(of: Experiment, run: (spec: RunSpec) => Promise<RunResult> | RunResult) {
  const execute = async (specs: RunSpec[]) => ({ results: await Array.fromAsync(specs, run), failures: [] })
  const reported = await execute(reportedRuns(of, new Map()))
  const baselines = await runBaselines({ experiment: of, tuned: new Map(), reported, execute })
  return { ...study(of, reported.results), baselines }
}

t.test('each condition gets its remedies, which train the same model as allreduce', async t => {
  const conditions = { equal: {}, straggler: { delay: 'straggler:4' }, far: { network: 'wan' } }
  const { baselines, reported } = await compared(experiment({ ...small, strategies: ['allreduce'], conditions }), simulated)
  t.same(baselines.labels, {
    equal: ['allreduce', 'one machine'],
    straggler: ['allreduce', 'one machine', 'balanced allreduce', 'allreduce without stragglers'],
    far: ['allreduce', 'one machine', 'allreduce with int8', 'allreduce with powersgd:4']
  })
  const { results } = baselines.runs
  t.equal(new Set(results.map(run => run.spec.id)).size, 5, 'one machine runs once')
  const remedies = results.filter(run => run.spec.baselineFor === 'straggler')
  t.same(
    remedies.map(run => Math.round(run.time)),
    [8 * 40, 6 * 40 + 2 * (80 / 6), 8 * (80 / 6)].map(Math.round)
  )
  for (const { loss, spec } of remedies) t.ok(Math.abs(loss! - reported.results[0]!.loss!) < 1e-5, spec.label)
})

t.test('a finding names the best baseline at each target and the cost, and warnings follow', async t => {
  const losses: Record<string, number[]> = { gossip: [3, 2.8, 2.5, 2], 'plain allreduce': [4, 3, 2, 1], 'one machine': [5, 2, 1.8, 1.5] }
  const found = await compared(experiment({ strategies: ['gossip'], seeds: 1 }), spec => ({
    ...result({ spec, losses: losses[spec.label]! }),
    bytes: 0,
    warnings: spec.trainers > 1 ? ['a buffer differs'] : []
  }))
  const summary = summaryOf(found)
  t.match(summary, '1. Against the baselines (constant): The best baseline at the early target is plain allreduce (0.1 s to test loss 4).')
  t.match(summary, 'At the late target it is one machine (0.2 s to test loss 2), whose final test loss is 1.500.')
  t.match(
    summary,
    /gossip .* 1\.00 \(not tested\) at the early .* 0\.50 .* at the late target, and changes the final test loss by \+0\.500/
  )
  t.match(summary, /\nWarning: gossip and plain allreduce: a buffer differs$/)
})

t.test("the ranking by the experiment's own target names the best baseline too", async t => {
  const summaryWith = async (gossip: number[]) => {
    const losses: Record<string, number[]> = { gossip, 'plain allreduce': [4, 3, 2.5, 2], 'one machine': [5, 2, 1.8, 1.5] }
    const settings = experiment({ strategies: ['gossip'], seeds: 1, metric: 'time', target: { loss: 2 } })
    return summaryOf(await compared(settings, spec => ({ ...result({ spec, losses: losses[spec.label]! }), bytes: 0 })))
  }
  t.match(
    await summaryWith([2, 2, 1, 1]),
    'The best baseline is one machine (0.2 s), over which gossip has the highest speedup, 2.00 (not tested).'
  )
  t.match(await summaryWith([4, 3, 2, 1]), 'The best baseline is one machine (0.2 s), and no strategy beats it.')
})

t.test('an added allreduce is tuned, and the other baselines get its rate', async t => {
  const { baselines } = await compared(experiment({ strategies: ['gossip'], tune: true, metric: 'loss' }), spec =>
    result({ spec, losses: [2, 1 + Math.abs(spec.lr - 0.05)] })
  )
  t.same(new Set(baselines.runs.results.map(run => run.spec.lr)), new Set([0.05]))
})

t.test('local steps on one node that is one worker equal allreduce', async t => {
  const run = (more: object) => simulated(reportedRuns(experiment({ ...small, ...more }), new Map())[0]!)
  const node = await run({ strategies: ['local-sgd'], workerSize: 4, network: 'wan' })
  t.same([node.time, node.bytes], [80, 0])
  t.ok(Math.abs(node.loss! - (await run({})).loss!) < 1e-5)
  t.throws(() => experiment({ workerSize: 3 }), /8 trainers of 'allreduce' must be a multiple/)
  t.throws(() => experiment({ workerSize: 2, strategies: [{ strategy: 'allreduce', balance: true }] }), /cannot be combined/)
  t.throws(() => experiment({ baselines: 'no' }), /true or false/)
})

t.test('with a decay, the fastest baseline also runs a schedule that is as short as that of its rival', async t => {
  const strategies = ['allreduce', { strategy: 'local-sgd', label: 'local', options: { h: 8 } }]
  const conditions = { near: {}, far: { network: '2ms/1gbps' } }
  const found = await compared(experiment({ ...small, samples: 960, decay: 0.5, strategies, conditions }), simulated)
  const { shortened = {}, runs } = found.baselines
  t.same(Object.keys(shortened), ['far'])
  const short = runs.results.find(run => run.spec.label === shortened['far'].label)!
  const rival = found.reported.results.find(({ spec }) => spec.label === 'local' && spec.condition === 'far')!
  t.ok(Math.abs(short.time - rival.time) <= short.time / short.updates, `${short.time} and ${rival.time} ms differ by at most a step`)
  t.match(summaryOf(found), /With schedules of about the same duration, the final test loss is .* for local, and .* for .*, shortened/)
})

t.test('a report warns of a strategy with fewer than 100 rounds', async t => {
  const strategies = [4, 5].map(h => ({ strategy: 'diloco', options: { h } }))
  const settings = experiment({ ...small, samples: 400 * 24, strategies })
  const summary = summaryOf(await compared(settings, spec => result({ spec, losses: [2, 1] })))
  t.same(summary.match(/^Warning: [^,]*/gm), ['Warning: diloco h=5: a run has only 80 rounds of 5 steps'])
})

t.test('a report warns of a script with fewer than 20 steps', async t => {
  const warningsWith = (steps: number) => {
    const settings = experimentOf({ script: 'train.py', strategies: ['allreduce', 'gossip'], trainers: 4 }, 'test')
    const profiled = { ...settings, batch: 2, samples: 8 * steps }
    const results = reportedRuns(profiled, new Map()).map(spec => result({ spec, losses: [2, 1] }))
    return warningsOf(study(profiled, results))
  }
  t.match(warningsWith(8), { length: 1, 0: /^allreduce and gossip: a run has only 8 steps, too few/ })
  t.same(warningsWith(20), [])
})
