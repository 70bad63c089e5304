import type { Command } from 'commander'
import { count, percent, perSecond, plain, significant, table } from '../../common/text/index.ts'
import { isInferenceJob } from '../../inference/types.ts'
import { DEFAULT_PRIORITY, type JobSpec, type JobStatus } from '../../node/service-types.ts'
import { isOwnData } from '../../training/names/pytorch.ts'
import { isSpreadJob } from '../../training/spread/types.ts'
import { isTorchrunJob } from '../../training/torchrun/types.ts'
import type { Context } from '../context.ts'
import { nodeCommand } from '../options.ts'

export function jobsCommand(context: Context): Command {
  return nodeCommand('jobs', 'list the jobs in the mesh and what each one is waiting for').action(async ({ node }) => {
    const { client } = await context.node(node)
    const jobs = await client.jobs()
    for (const job of jobs) context.output.record({ type: 'job', ...job })
    if (jobs.length === 0) context.output.line(`no jobs; submit one with ${context.mesh} train`)
    else context.output.lines(jobTable(jobs, context.output.columns))
  })
}

export function jobTable(jobs: JobStatus[], columns: number): string[] {
  const owners = new Set(jobs.map(job => job.owner))
  const rows = jobs.map(job => [
    plain(job.job),
    plain(job.spec.name ?? defaultName(job)),
    ...(owners.size > 1 ? [plain(job.owner ?? '-')] : []),
    job.state,
    ...progress(job),
    job.loss === undefined ? '-' : significant(job.loss),
    job.accuracy === undefined ? '-' : percent(job.accuracy),
    job.samplesPerSecond === undefined ? '-' : perSecond(job.samplesPerSecond),
    job.finished === undefined ? `${job.members.length}/${trainers(job.spec)}` : '-',
    String(job.spec.priority ?? DEFAULT_PRIORITY),
    `${count(job.deviceSeconds)} s`,
    plain((job.message ?? '').replace(/^stopped/, said => (owners.size > 1 && job.stoppedBy ? `${said} by ${job.stoppedBy}` : said)))
  ])
  const head = [
    'JOB',
    'NAME',
    ...(owners.size > 1 ? ['OWNER'] : []),
    'STATE',
    'EPOCH',
    'STEP',
    'LOSS',
    'ACCURACY',
    'SAMPLES/S',
    'TRAINERS',
    'PRIORITY',
    'DEVICE TIME',
    ''
  ]
  return table(head, rows, { columns, fold: ['', 'DEVICE TIME', 'PRIORITY', 'TRAINERS', 'EPOCH', 'LOSS'] })
}

function defaultName(job: JobStatus): string {
  const { data, scriptArgs } = job.spec
  // A resumed job has the run's packed copy of the code as its model.
  const model = job.spec.model?.replace(/\.py\.json$/, '.py')
  const subject = data === undefined || isOwnData(data) ? model : `${model} on ${data}`
  if (isInferenceJob(job)) return `${job.spec.task} ${subject}`
  if (isTorchrunJob(job)) return [job.spec.script, ...(job.spec.args ?? [])].join(' ').slice(0, 64)
  if (isSpreadJob(job)) return `python ${job.spec.script}`.slice(0, 64)
  if (scriptArgs !== undefined) return [model, ...scriptArgs].join(' ').slice(0, 64)
  return job.kind === undefined ? subject : `${job.kind} ${model ?? ''}`.trim()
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
