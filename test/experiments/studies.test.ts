import { appendFileSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { loadExperiment } from '../../experiments/compare/experiment.ts'
import { summaryOf } from '../../experiments/compare/report/write.ts'
import { Store } from '../../experiments/compare/store.ts'
import { recordRun, restoreRuns } from '../../scripts/studies/journal.ts'
import { folderOf, STUDY_FILE, storedStudy, studiesWith } from '../../scripts/studies/stored.ts'
import { result, versions } from './compare/fixtures.ts'

t.test('a journal restores its runs in another folder, also after an interrupted write', async t => {
  const folder = t.testdir()
  const [journal, here, there] = ['progress.jsonl', 'here', 'there'].map(name => join(folder, name))
  const run = result({ losses: [2, 1] })
  new Store(here, versions, '').write(run, [])
  appendFileSync(journal, '{"spec":')
  t.same(restoreRuns(journal, there), [])
  recordRun(journal, here, run.spec.id)
  restoreRuns(journal, there)
  t.same(new Store(there, { data: versions.data }, '').read(run.spec), run)
  t.notOk(new Store(there, { data: 'another script' }, '').read(run.spec))
})

t.test('each checked-in report follows from its experiment file and its stored results', async t => {
  const index = readFileSync(folderOf('README.md'), 'utf8')
  const names = studiesWith(STUDY_FILE)
  t.ok(names.length > 0)
  for (const name of names) {
    const study = storedStudy(name)
    t.same(study.experiment.strategies, loadExperiment({ file: join(folderOf(name), 'experiment.yaml') }).strategies, name)
    const findings = readFileSync(join(folderOf(name), 'reading.txt'), 'utf8')
    t.equal(findings, `${summaryOf(study)}\n`, `${name} is up to date, as after npm run studies -- --redraw`)
    t.match(index, `](${name}/figure.svg)`)
  }
})
