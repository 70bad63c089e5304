import t from 'tap'
import { conclusions } from '../../../experiments/compare/report/conclusions.ts'
import { reportedRuns } from '../../../experiments/compare/runs.ts'
import { summarise } from '../../../experiments/compare/summary.ts'
import { tune, tunedRates, tuningRuns } from '../../../experiments/compare/tuning.ts'
import type { RunResult, RunSpec } from '../../../experiments/compare/types.ts'
import { experiment, result } from './fixtures.ts'

t.test('every strategy gets the same number of tuning runs, and the learning rate that did best on the tuning seeds', async t => {
  const e = experiment({ seeds: 3, delays: ['constant', 'straggler:5'], tune: true, grid: [0.01, 0.1, 0.02], lr: 0.02 })
  const tuning = tuningRuns(e)
  t.equal(tuning.length, 2 * 3)
  t.ok(tuning.every(spec => spec.delay === 'constant' && spec.seed === 1001))
  const losses: Record<string, number> = { 'allreduce 0.1': 0.3, 'gossip 0.01': 0.2 }
  const results = tuning.map(spec => ({
    ...result({ losses: [losses[`${spec.strategy} ${spec.lr}`] ?? 0.9], spec }),
    // A learning rate that diverged is ruled out, even if it has the best result.
    diverged: spec.strategy === 'gossip' && spec.lr === 0.01
  }))
  const rates = tunedRates(e, { results, failures: [] })
  t.equal(rates.get('allreduce')?.lr, 0.1)
  t.equal(rates.get('gossip')?.lr, 0.02)
  t.equal(tunedRates(e, { results: [], failures: [] }).size, 0)
  const runs = reportedRuns(e, rates)
  t.equal(runs.length, 2 * 3 * 2 * 2)
  const same = runs.filter(r => r.strategy === 'gossip' && r.seed === 1 && r.delay === 'constant')
  t.equal(new Set(same.map(r => r.id)).size, 1, 'a given rate that is the tuned one is run once')
  t.equal(new Set(runs.map(r => r.id)).size, 2 * 3 * 3)
})

/** Tunes variants whose loss is least at their own rate, and that diverge at rates of 3 and more. */
async function tuned(best: Record<string, number>) {
  const e = experiment({ strategies: Object.keys(best), tune: true, grid: [0.05, 0.1, 0.2], lr: 0.1 })
  const tried: RunSpec[] = []
  const outcome = ({ lr, label }: RunSpec): Partial<RunResult> => ({
    loss: 1 + Math.abs(Math.log(lr / best[label]!)),
    diverged: lr >= 3
  })
  const runs = await tune(e, async specs => {
    tried.push(...specs)
    return { results: specs.map(spec => ({ ...result({ losses: [2, 1], spec }), ...outcome(spec) })), failures: [] }
  })
  const rates = tunedRates(e, runs)
  const results = reportedRuns(e, rates).map(spec => result({ losses: [2, 0.5], spec }))
  return {
    tried: (label: string) => tried.filter(spec => spec.label === label).map(spec => spec.lr),
    chosen: (label: string) => rates.get(label)?.lr,
    text: conclusions(e, summarise(e, results, []), [], runs)
  }
}

t.test('if the best learning rate is at the edge of the grid, the grid is extended until it is not', async t => {
  const { tried, chosen, text } = await tuned({ allreduce: 0.4, gossip: 0.1, sgp: 0.025 })
  t.same(tried('allreduce'), [0.05, 0.1, 0.2, 0.4, 0.8])
  t.same(tried('gossip'), [0.05, 0.1, 0.2])
  t.same(tried('sgp'), [0.05, 0.1, 0.2, 0.025, 0.0125])
  t.same(['allreduce', 'gossip', 'sgp'].map(chosen), [0.4, 0.1, 0.025])
  t.notMatch(text, /at the edge|not tuned|tuning runs/)
})

t.test('a variant whose best rate is at an end after six more is named, and tuning runs that diverged are counted', async t => {
  const { tried, text } = await tuned({ allreduce: 0.1, gossip: 1e-6, sgp: 100 })
  t.same(tried('gossip').slice(3), [0.025, 0.0125, 0.00625, 0.003125, 0.0015625, 0.00078125])
  t.same(tried('sgp').slice(3), [0.4, 0.8, 1.6, 3.2], 'one that diverged is an end, too')
  t.match(text, /The best learning rate for gossip is at the edge of the search range/)
  t.match(text, /No reported run diverged\. 1 of 19 tuning runs diverged/)
})

t.test('a variant that no rate suits keeps the given one, which is said', async t => {
  const e = experiment({ tune: true })
  const specs = tuningRuns(e)
  const results = specs.map(spec => ({ ...result({ losses: [2, 1], spec }), diverged: spec.label === 'gossip' }))
  const done = { results, failures: [] }
  t.ok(tuningRuns(e, done).every(spec => spec.label === 'allreduce'))
  t.match(conclusions(e, [], [], done), /No learning rate worked for gossip on every tuning seed, so the configured one was used/)
})
