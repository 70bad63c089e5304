// What a user wrote stays text in the files of a comparison.
import { readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { csv } from '../../../experiments/compare/report/tables.ts'
import { runComparison } from '../../../experiments/compare/runner.ts'
import { reportedRuns } from '../../../experiments/compare/runs.ts'
import { Store } from '../../../experiments/compare/store.ts'
import { experiment, result, versions } from './fixtures.ts'

const [spec] = reportedRuns(experiment(), new Map())

t.test('no text in results.csv is a formula, and negative numbers stay numbers', async t => {
  const rowOf = (label: string) => csv([result({ losses: [-0.5], spec: { ...spec!, label } })]).replace(/^.*\r\n/, '')
  const cells = {
    '=1+1': "'=1+1",
    '+1': "'+1",
    '-2+3': "'-2+3",
    '@SUM(A1)': "'@SUM(A1)",
    ' =1': "' =1",
    '\t=1': "'\t'=1",
    'a;=1': "a;'=1",
    '=F("a",1)': `"'=F(""a"",1)"`,
    'top-k a=1': 'top-k a=1'
  }
  for (const [label, cell] of Object.entries(cells)) t.match(rowOf(label), `,simulated,${cell},allreduce,`)
  t.match(rowOf('plain'), ',-0.5,')
})

t.test('markup in titles, labels and notes stays text in the report and its figures', async t => {
  const out = t.testdir()
  const text = `<x-y a="1">$' $& \\'`
  const strategies = [text, `${text} 2`].map(label => ({ strategy: 'allreduce', label }))
  const { report, failures } = await runComparison({
    experiment: experiment({ mode: 'real', title: text, question: text, strategies, seeds: 1 }),
    ...{ out, threads: 1, versions, machine: text, commands: [text], notes: [text], now: () => 0, signal: new AbortController().signal },
    real: async spec => ({ result: result({ losses: [2, 0.5], spec }), metrics: [] })
  })
  t.same(failures, [])
  const page = readFileSync(report, 'utf8')
  t.notMatch(page, '<x-y')
  t.match(page, "<td>&lt;x-y a=&quot;1&quot;&gt;$' $&amp; \\'</td>")
  t.equal(page.split('<svg ').length, page.split('</svg>').length)
})

t.test('a stored run without a version is read, and one of a newer version is refused', async t => {
  const store = new Store(t.testdir(), versions, 'here')
  const done = result({ losses: [1], spec })
  store.write(done, [])
  const path = join(store.path, 'runs', spec!.id, 'result.json')
  t.equal(JSON.parse(readFileSync(path, 'utf8')).formatVersion, 1)
  writeFileSync(path, JSON.stringify(done))
  t.same(store.read(spec!), done)
  writeFileSync(path, JSON.stringify({ ...done, formatVersion: 2 }))
  t.throws(() => store.read(spec!), { exitCode: 2, message: /format version 2/ })
})
