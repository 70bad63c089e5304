import t from 'tap'
import { experimentOf } from '../../../experiments/compare/experiment.ts'
import { summaryOf } from '../../../experiments/compare/report/write.ts'
import { reportedRuns } from '../../../experiments/compare/runs.ts'
import { withScores } from '../../../experiments/compare/scores.ts'
import { tune, tunedRates, tuningRuns } from '../../../experiments/compare/tuning.ts'
import type { RunResult, RunSpec } from '../../../experiments/compare/types.ts'
import { experiment, result, study, withSpread } from './fixtures.ts'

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

/** Runs a tuned comparison. Unless `outcome` says otherwise, a run reaches the target after 200 ms and ends at it. */
async function compared(settings: Record<string, unknown>, outcome: (spec: RunSpec) => Partial<RunResult>) {
  const e = experiment({ tune: true, grid: [0.05, 0.1, 0.2], lr: 0.1, ...settings })
  const tried: RunSpec[] = []
  const runs = await tune(e, async specs => {
    tried.push(...specs)
    return { results: specs.map(spec => ({ ...result({ losses: [2, 1], spec }), ...outcome(spec) })), failures: [] }
  })
  const rates = tunedRates(e, runs)
  const results = reportedRuns(e, rates).map(spec => ({ ...result({ losses: [2, 1], spec }), ...outcome(spec) }))
  return {
    tried: (label: string) => tried.filter(spec => spec.label === label).map(spec => spec.lr),
    chosen: (label: string) => rates.get(label)?.lr,
    text: summaryOf(study(e, results.map(withSpread), { tuning: runs }))
  }
}

/** Tunes variants whose loss is least at their own rate, and that diverge at rates of 3 and more. */
const tuned = (best: Record<string, number>) =>
  compared({ strategies: Object.keys(best) }, ({ lr, label }) => ({ loss: 1 + Math.abs(Math.log(lr / best[label]!)), diverged: lr >= 3 }))

/** Returns the outcome in which each variant takes the given times at the three rates of the grid, and misses the target at any other. */
const timed = (times: Record<string, number[]>) => (spec: RunSpec) => ({
  timeToTarget: times[spec.label]![[0.05, 0.1, 0.2].indexOf(spec.lr)]
})

t.test("tuning selects by the experiment's metric, and ignores a rate that reaches the target but loses it again", async t => {
  const outcomes: Record<number, Partial<RunResult>> = {
    0.05: { timeToTarget: 400, loss: 0.5, accuracy: 0.8 },
    0.1: { timeToTarget: 300, loss: 0.6, accuracy: 0.85 },
    0.2: { timeToTarget: 200, loss: 0.9, accuracy: 0.7 }
  }
  const unstable = { timeToTarget: 50, loss: 2, accuracy: 0.3 }
  const chosen = async (metric: string) => (await compared({ metric }, ({ lr }) => outcomes[lr] ?? unstable)).chosen('gossip')
  t.same([await chosen('time'), await chosen('accuracy'), await chosen('loss')], [0.2, 0.1, 0.05])
})

t.test('the findings say whether the ranking depends on the learning rate', async t => {
  const textOf = async (gossip: number[]) => (await compared({}, timed({ allreduce: [900, 500, 300], gossip }))).text
  const reversed = await textOf([800, 400, 450])
  t.match(reversed, 'gossip (0.4 s, speedup 0.75) is slower.')
  t.match(reversed, 'At the configured rates, the order against the baseline reverses for gossip (speedup 1.25 instead of 0.75).')
  t.match(reversed, 'In the tuning runs, the second-best rate would lose the lead for allreduce (over gossip).')
  t.match(await textOf([900, 500, 200]), 'the difference is not significant for gossip (speedup 1.00 instead of 1.50)')
  const robust = await textOf([200, 100, 150])
  t.match(robust, 'The rates are tuned for the time to test loss 1. The configured rates give the same significant differences.\n')
})

t.test('a loss of accuracy that comes from tuning for time is marked as such', async t => {
  const { text } = await compared({}, spec => ({
    ...timed({ allreduce: [900, 500, 600], gossip: [900, 500, 300] })(spec),
    accuracy: spec.lr === 0.2 ? 0.85 : 0.9
  }))
  t.match(
    text,
    /gossip \(−5\.0 points\) is less accurate\. The rates are not tuned for this metric, .* not significant for gossip \(0\.0 points/
  )
})

t.test('runs that did not learn at the configured learning rate are reported next to the tuned ones', async t => {
  const { text } = await compared({}, ({ label, lr }) => ({ diverged: label === 'gossip' && lr >= 0.1 }))
  t.match(text, /^1\. Runs that did not learn: At the configured learning rates, gossip \(3 of 3 runs: 3 diverged\) did not learn\./)
  t.match(text, 'At the tuned rates, which the other findings use, every run learned.')
  t.match(text, 'At the configured rates, some runs miss the target for gossip.')
})

t.test('if the best learning rate is at the edge of the grid, the grid is extended until it is not', async t => {
  const { tried, chosen, text } = await tuned({ allreduce: 0.4, gossip: 0.1, sgp: 0.025 })
  t.same(tried('allreduce'), [0.05, 0.1, 0.2, 0.4, 0.8])
  t.same(tried('gossip'), [0.05, 0.1, 0.2])
  t.same(tried('sgp'), [0.05, 0.1, 0.2, 0.025, 0.0125])
  t.same(['allreduce', 'gossip', 'sgp'].map(chosen), [0.4, 0.1, 0.025])
  t.notMatch(text, /at the edge|not tuned|of which/)
})

t.test('a variant whose best rate is at an end after six more is named, and tuning runs that diverged are counted', async t => {
  const { tried, text } = await tuned({ allreduce: 0.1, gossip: 1e-6, sgp: 100 })
  t.same(tried('gossip').slice(3), [0.025, 0.0125, 0.00625, 0.003125, 0.0015625, 0.00078125])
  t.same(tried('sgp').slice(3), [0.4, 0.8, 1.6, 3.2], 'one that diverged is an end, too')
  t.match(text, /The best rate for gossip is at the edge of the search range/)
  t.match(text, /Tuning took 19 runs .*, of which 1 diverged\. No reported run diverged/)
})

t.test('a variant that no rate suits keeps the given one, which is said', async t => {
  const e = experiment({ tune: true })
  const specs = tuningRuns(e)
  const results = specs.map(spec => ({ ...result({ losses: [2, 1], spec }), diverged: spec.label === 'gossip' }))
  const done = { results, failures: [] }
  t.ok(tuningRuns(e, done).every(spec => spec.label === 'allreduce'))
  t.match(summaryOf(study(e, [], { tuning: done })), /No rate worked for gossip on every tuning seed, so the configured one was used/)
})

t.test("a script's arguments and a strategy's options are tuned one after the other", async t => {
  const vary = { lr: ['0.1', '0.01', '1'], 'strategy-option.h': [2, 8, 32] }
  const e = experimentOf({ script: 'train.py', args: ['--fast'], strategies: ['allreduce', 'diloco'], vary }, 'test')
  const tried: string[] = []
  const runs = await tune(e, async specs => {
    const results = specs.map(spec => {
      const [lr, h] = [Number(spec.args!.at(-1)), Number(spec.options['h'] ?? 2)]
      tried.push(`${spec.label} ${spec.args!.join(' ')} ${spec.options['h'] ?? ''}`.trim())
      // A higher score is better, and the best is at a rate of 1 and h = 2.
      const point = { time: 1, samples: 1, updates: 1, bytes: 0, value: -Math.abs(Math.log(lr)) - h }
      const logged = { 'training loss': [{ ...point, value: lr }], reward: [point] }
      return { ...result({ losses: [1], spec }), logged, reportedScore: { name: 'reward', higherIsBetter: true } }
    })
    return { results, failures: [] }
  })
  t.same(
    tried.filter(text => text.startsWith('diloco')).map(text => text.replace('diloco --fast --lr ', '')),
    ['0.01 8', '0.1 8', '1 8', '10 8', '1 2', '1 32']
  )
  t.equal(tried.filter(text => text.startsWith('allreduce')).length, 4, 'allreduce has no option h')
  const { experiment: scored } = withScores(e, runs)
  t.match(reportedRuns(e, tunedRates(scored, runs)).at(-1), { args: ['--fast', '--lr', '1'], options: { h: 2 }, rate: 'tuned' })
})

t.test('settings that do not suit a script, or that need one, are refused', async t => {
  const refused = (settings: object, message: RegExp) =>
    t.throws(() => experimentOf({ strategies: ['allreduce'], ...settings }, 'test'), { name: 'InvalidParametersError', message })
  refused({ script: 'train.py', lr: 0.1 }, /'lr' does not apply to a script/)
  refused({ script: 'train.py', tune: true }, /--vary lr=/)
  refused({ script: 'train.py', vary: { 'strategy-option.h': [2, 4] } }, /no strategy takes the values of 'strategy-option\.h'/)
  refused({ script: 'train.py', strategies: ['diloco'], vary: { 'strategy-option.h': [0, 4] } }, /'h'/)
  refused({ score: 'reward' }, /'score' applies only to a script/)
  refused({ vary: { dropout: [0, 0.1] } }, /without a script/)
})

t.test('an option with one value is set for the strategies that have it, without tuning', async t => {
  const e = experimentOf({ script: 'train.py', strategies: ['allreduce', 'diloco'], vary: { 'strategy-option.h': ['5'] } }, 'test')
  t.same([e.tune, ...e.strategies.map(({ options }) => options)], [false, {}, { h: 5 }])
})

t.test("a script's time to the target is that of its last crossing", async t => {
  const e = experimentOf({ script: 'train.py', strategies: ['gossip'], score: { name: 'error', target: 1 } }, 'test')
  const error = [3, 0.5, 2, 0].map((value, i) => ({ time: 100 * i, samples: i, updates: i, bytes: 0, value }))
  const { runs } = withScores(e, { results: [{ ...result({ losses: [1] }), logged: { error } }], failures: [] })
  t.equal(runs.results[0]!.timeToTarget, 250)
})
