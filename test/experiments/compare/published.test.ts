// runs long
// published-curves.json has test losses that were measured with the notebook of Liu et al. 2024 (github.com/google-deepmind/asyncdiloco,
// commit e783a30), at every tenth round from 0. It ran with Nesterov momentum and 32 hidden units, on the preset's data, and from the
// preset's initial weights for seeds 1 to 3. The order of the samples was its own.
import { readFileSync } from 'node:fs'
import t from 'tap'
import { loadExperiment } from '../../../experiments/compare/experiment.ts'
import { reportedRuns } from '../../../experiments/compare/runs.ts'
import { simulatedRun } from '../../../experiments/compare/simulated-run.ts'
import { versions } from './fixtures.ts'

type Curves = Record<string, { seconds: number; losses: number[][] }>

const published: Curves = JSON.parse(readFileSync(new URL('published-curves.json', import.meta.url), 'utf8'))
const specs = reportedRuns(loadExperiment({ preset: 'async-diloco' }), new Map())
const mean = (values: number[]): number => values.reduce((sum, value) => sum + value) / values.length
t.setTimeout(600_000)

for (const [label, { seconds, losses }] of Object.entries(published)) {
  t.test(`${label} follows the authors' curve within the spread of their seeds`, { timeout: 300_000 }, async t => {
    const own = specs.filter(spec => spec.label === label)
    const runs = await Array.fromAsync(own, spec => simulatedRun(spec, { versions, onMetric: () => {} }))
    t.ok(Math.abs(runs[0].time / 1000 / seconds - 1) < 0.001, `${runs[0].time} ms`)
    const theirs = (i: number) => losses.map(curve => curve[i])
    for (let i = 1; i <= 10; i++) {
      const expected = mean(theirs(i))
      const found = mean(runs.map(run => run.points[i - 1].loss))
      t.ok(Math.abs(found - expected) <= Math.max(...theirs(i)) - Math.min(...theirs(i)), `round ${10 * i}: ${found} and ${expected}`)
    }
  })
}
