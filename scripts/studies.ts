// `npm run studies -- [NAME …] [--redraw]` regenerates the reports in bench/studies. Its README describes them.
import { copyFileSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { gzipSync } from 'node:zlib'
import { Argument, Command } from 'commander'
import { writeReport } from '../experiments/compare/report/write.ts'
import { Store } from '../experiments/compare/store.ts'
import { failuresOf, type Study } from '../experiments/compare/study.ts'
import { versionsHere } from '../experiments/compare/versions.ts'
import { compare, type Experiment, loadExperiment } from '../experiments/index.ts'
import { churnStudy } from './studies/churn.ts'
import { JOURNAL_FILE, recordRun, restoreRuns } from './studies/journal.ts'
import { folderOf, ROOT, STUDY_FILE, storedStudy, studiesWith } from './studies/stored.ts'

/** The files of a report that are checked in. */
const PUBLISHED = ['report.html', 'figure.svg', 'reading.txt', 'results.csv', 'results.parquet']

const program = new Command('npm run studies --')
  .description('run or resume the studies in bench/studies, and update their reports')
  .addArgument(new Argument('[names...]', 'the studies (default: those that have a report)').choices(studiesWith('experiment.yaml')))
  .option('--redraw', 'write the reports from the stored results, and run nothing')
  .option('--python <path>', 'an interpreter with PyTorch, for the study of a script')
  .option('--jobs <n>', 'the number of simulations to run in parallel (default: the number of cores)', Number)
  .exitOverride(error => process.exit(error.exitCode === 0 ? 0 : 2))
  .parse()
const { redraw, jobs, python } = program.opts<{ redraw?: boolean; jobs?: number; python?: string }>()

const stored = studiesWith(STUDY_FILE)

for (const name of program.args.length > 0 ? program.args : stored) {
  if (redraw && !stored.includes(name)) program.error(`${name} has no stored results; run it without --redraw first`)
  const out = join(ROOT, 'runs', 'studies', name)
  const experiment = loadExperiment({ file: join(folderOf(name), 'experiment.yaml') })
  const study = redraw ? await rewrite(reworded(storedStudy(name), experiment), out) : await run(name, experiment, out)
  const failures = [...failuresOf(study), ...(study.baselines?.tuning.failures ?? []), ...(study.baselines?.runs.failures ?? [])]
  for (const { spec, error } of failures) console.error(`${spec.id} failed: ${error}`)
  if (failures.length > 0) program.error(`${name} is not updated, because runs failed; repeat the command to retry them`)
  if (!redraw) writeFileSync(join(folderOf(name), STUDY_FILE), gzipSync(JSON.stringify(study)))
  for (const file of PUBLISHED) copyFileSync(join(out, file), join(folderOf(name), file))
  if (!redraw) rmSync(join(folderOf(name), JOURNAL_FILE), { force: true })
  console.log(`${name}:\n${readFileSync(join(out, 'reading.txt'), 'utf8')}`)
}

async function run(name: string, experiment: Experiment, out: string): Promise<Study> {
  const real = name === 'churn'
  const folder = real ? join(out, 'simulated') : out
  const journal = join(folderOf(name), JOURNAL_FILE)
  const { code } = versionsHere()
  const hasOtherCode = restoreRuns(journal, folder).some(run => run.versions.code !== code)
  if (hasOtherCode) console.warn(`keeping runs that other code has made; to repeat them, delete ${journal}`)
  const { study } = await compare(experiment, {
    out: folder,
    mixesVersions: true,
    notes: hasOtherCode ? ['The study was resumed after the code had changed. results.csv names the code of each run.'] : [],
    jobs,
    python: experiment.script === undefined ? undefined : python,
    commands: [real ? `npm run studies -- ${name}` : `mesh compare bench/studies/${name}/experiment.yaml`],
    onRun: ({ spec, result }) => {
      if (result !== undefined) recordRun(journal, folder, spec.id)
      console.log(`${name}: ${spec.id} ${result === undefined ? 'failed' : `took ${result.wall.toFixed(1)} s`}`)
    }
  })
  return real ? await rewrite(await churnStudy(study, out), out) : study
}

async function rewrite(study: Study, out: string): Promise<Study> {
  await writeReport(study, new Store(out, study.versions, study.machine), new AbortController().signal)
  return study
}

/** Takes the title and the question from the experiment file, because they do not affect any run. */
function reworded(study: Study, { title, question }: Experiment): Study {
  return { ...study, experiment: { ...study.experiment, title, question } }
}
