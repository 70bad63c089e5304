/** The table of jobs that `mesh jobs` and `mesh status` print. */
import { count, percent, perSecond, plain, significant, table } from '../../common/text/index.ts'
import { isInferenceJob } from '../../inference/types.ts'
import { DEFAULT_PRIORITY, type JobSpec, type JobStatus } from '../../node/service-types.ts'
import { isOwnData } from '../../training/names/pytorch.ts'
import { isSpreadJob } from '../../training/spread/types.ts'
import { isTorchrunJob } from '../../training/torchrun/types.ts'

const MAX_NAME_LENGTH = 64
const MAX_LISTED = 6
/** The columns that may move below their row, the least important first. */
const FOLDED = ['', 'DEVICE TIME', 'PRIORITY', 'TRAINERS', 'EPOCH', 'LOSS', 'SAMPLES/S']

/** @param notesOf - returns further sentences about a job, each of which gets a line below its row */
export function jobTable(jobs: JobStatus[], columns: number, notesOf: (job: JobStatus) => string[] = () => []): string[] {
  const hasOwners = new Set(jobs.map(job => job.owner)).size > 1
  const hasScores = jobs.some(job => job.score !== undefined)
  const hasAccuracies = jobs.some(job => job.accuracy !== undefined)
  const cells: [heading: string | false, cell: (job: JobStatus) => string][] = [
    ['JOB', job => job.job],
    ['NAME', job => job.spec.name ?? describeProgram(job).slice(0, MAX_NAME_LENGTH)],
    [hasOwners && 'OWNER', job => job.owner ?? '-'],
    ['STATE', job => job.state],
    ['EPOCH', job => progress(job)[0]],
    ['STEP', job => progress(job)[1]],
    ['LOSS', ({ loss }) => (loss === undefined ? '-' : significant(loss))],
    [hasAccuracies && 'ACCURACY', ({ accuracy }) => (accuracy === undefined ? '-' : percent(accuracy))],
    [hasScores && 'SCORE', ({ score }) => (score === undefined ? '-' : `${score.name} ${significant(score.value)}`)],
    ['SAMPLES/S', ({ samplesPerSecond }) => (samplesPerSecond === undefined ? '-' : perSecond(samplesPerSecond))],
    ['TRAINERS', job => (job.finished === undefined ? `${job.members.length}/${trainers(job.spec)}` : '-')],
    ['PRIORITY', job => String(job.spec.priority ?? DEFAULT_PRIORITY)],
    ['DEVICE TIME', job => `${count(job.deviceSeconds)} s`],
    ['', job => (job.message ?? '').replace(/^stopped/, said => (hasOwners && job.stoppedBy ? `${said} by ${job.stoppedBy}` : said))]
  ]
  const shown = cells.filter(([heading]) => heading !== false)
  const head = shown.map(([heading]) => heading as string)
  const rows = jobs.map(job => shown.map(([, cell]) => plain(cell(job))))
  const notes = jobs.map(job => [...divisionNotes(job), ...notesOf(job)].map(note => plain(note)))
  return table(head, rows, { columns, fold: FOLDED, notes })
}

/** Says what a job runs, which is also its name if it has no other. */
export function describeProgram(job: JobStatus): string {
  const { data, scriptArgs } = job.spec
  // A resumed job has the run's packed copy of the code as its model.
  const model = job.spec.model?.replace(/\.py\.json$/, '.py')
  const subject = data === undefined || isOwnData(data) ? model : `${model} on ${data}`
  if (isInferenceJob(job)) return `${job.spec.task} ${subject}`
  if (isTorchrunJob(job)) return [job.spec.script, ...(job.spec.args ?? [])].join(' ')
  if (isSpreadJob(job)) return `python ${job.spec.script}`
  if (scriptArgs !== undefined) return [model, ...scriptArgs].join(' ')
  return job.kind === undefined ? subject : `${job.kind} ${model ?? ''}`.trim()
}

/** Joins the first few names, and counts the others. */
export function someOf(names: string[]): string {
  return names.length > MAX_LISTED
    ? `${names.slice(0, MAX_LISTED - 1).join(', ')} and ${names.length - MAX_LISTED + 1} more`
    : names.join(', ')
}

function divisionNotes({ division }: JobStatus): string[] {
  if (division === undefined) return []
  const { devices, calls, dividedCalls, share, gain } = division
  const figures = [
    `divided ${count(dividedCalls)} of ${count(calls)} calls`,
    ...(share === undefined ? [] : [`${percent(share, 0)} of a step's work`]),
    ...(gain === undefined ? [] : [`${gain.toFixed(2)} times the speed of one device`])
  ]
  return [figures.join(', '), ...(devices.length === 0 ? [] : [`devices: ${someOf(["the script's own", ...devices])}`])]
}

/** Returns the cells for the epoch and the step. Only training has those, so an inference job shows how much of its data is done. */
function progress({ kind, spec, epoch, step, samples, epochSize }: JobStatus): [string, string] {
  if (kind !== undefined) return ['-', kind === 'inference' ? percent(samples / epochSize, 0) : '-']
  // A script's length is unknown until it has run up to its first step.
  if (spec.scriptArgs !== undefined && epochSize === 0) return ['-', '-']
  const current = Math.min(epoch + 1, spec.epochs)
  if (spec.steps === undefined) return [`${current}/${spec.epochs}`, count(step)]
  return [String(current), `${count(step)}/${count(spec.steps)}`]
}

function trainers({ trainers }: JobSpec): string {
  return typeof trainers === 'object' ? `${trainers.min}..${trainers.max}` : String(trainers)
}
