// Formats numbers, times and names for display. A missing value is a dash, and null, which JSON uses for a diverged metric, is NaN.
import type { JobStatus, MemberStatus } from '../../api-types.ts'

type Value = number | null | undefined

const integers = new Intl.NumberFormat('en')
const compact = new Intl.NumberFormat('en', { notation: 'compact', maximumSignificantDigits: 4 })

function formatter(finite: (value: number) => string): (value: Value) => string {
  return value => (value === undefined ? '–' : value === null || !Number.isFinite(value) ? 'NaN' : finite(value))
}

export const count = formatter(value => integers.format(Math.round(value)))
export const percent = formatter(value => `${Number((value * 100).toFixed(2))}%`)
export const milliseconds = formatter(value => `${value >= 100 ? count(value) : Number(value.toPrecision(3))} ms`)

/** Four significant digits. */
export const number = formatter(value => {
  const size = Math.abs(value)
  if (size !== 0 && (size < 1e-3 || size >= 1e15)) return Number(value.toPrecision(3)).toExponential()
  return size >= 1e4 ? compact.format(value) : size >= 1000 ? count(value) : String(Number(value.toPrecision(4)))
})

export const bytes = formatter(value => {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(value, 1)) / 10))
  return `${Number((value / 1024 ** power).toFixed(1))} ${['B', 'KiB', 'MiB', 'GiB', 'TiB'][power]}`
})

/** Formats bytes per second in the unit in which links are rated. */
export const bitRate = formatter(value => {
  const bits = Number(Math.round(8 * value).toPrecision(3))
  const power = Math.min(3, Math.floor(Math.log10(Math.max(bits, 1)) / 3))
  return `${bits / 1000 ** power} ${['', 'k', 'M', 'G'][power]}bit/s`
})

/** Formats a number of seconds with its two largest units. */
export const duration = formatter(value => {
  if (value < 59.95) return `${Number(Math.max(value, 0).toFixed(1))}s`
  const seconds = Math.round(value)
  const parts = [Math.floor(seconds / 86_400), Math.floor(seconds / 3600) % 24, Math.floor(seconds / 60) % 60, seconds % 60]
  const first = parts.findIndex(part => part > 0)
  return [first, first + 1].flatMap(i => (parts[i] ? [`${parts[i]}${'dhms'[i]}`] : [])).join(' ')
})

const clock = new Intl.DateTimeFormat(undefined, { timeStyle: 'medium', hourCycle: 'h23' })
const calendar = new Intl.DateTimeFormat(undefined, { dateStyle: 'medium', timeStyle: 'short', hourCycle: 'h23' })
export const timeOfDay = formatter(value => clock.format(value))
export const dateTime = formatter(value => calendar.format(value))

export function plural(n: number, noun: string): string {
  return `${count(n)} ${noun}${n === 1 ? '' : 's'}`
}

/** Peer ids and content ids begin alike, so their ends tell them apart. */
export function shortId(id: string): string {
  return id.length > 12 ? `…${id.slice(-6)}` : id
}

export function jobName({ job, spec }: JobStatus): string {
  return spec.name || job
}

export function isFinished({ state }: JobStatus): boolean {
  return state === 'done' || state === 'failed' || state === 'stopped' || state === 'skipped'
}

/** Returns `train`, the task of an inference job, or the name of another kind of job. */
export function taskOf({ kind, spec }: JobStatus): string {
  return (spec as { task?: string }).task ?? kind ?? 'train'
}

/** Whether a job is one of `mesh run`, whose script reports no steps, samples or metrics. */
export function isTorchrunJob(job: JobStatus): boolean {
  return job.kind === 'script'
}

/** Whether a job is one of `mesh python`, whose script runs outside the mesh. */
export function isSpreadJob(job: JobStatus): boolean {
  return job.kind === 'spread'
}

/** Whether a job has only processes and a log to show. */
export function reportsNoSteps(job: JobStatus): boolean {
  return isTorchrunJob(job) || isSpreadJob(job)
}

/** Whether a job trains with a script's own loop. */
export function hasOwnLoop(job: JobStatus): boolean {
  return taskOf(job) === 'train' && job.spec.scriptArgs !== undefined
}

/** Returns a job's model, or the name of its script, which a resumed job has as a packed JSON file. */
export function programOf(job: JobStatus): string | undefined {
  if (reportsNoSteps(job)) return (job.spec as { script?: string }).script
  return hasOwnLoop(job) ? job.spec.model.replace(/^.*\/|\.json$/g, '') : job.spec.model
}

/** Returns the completed fraction of a job, if it is known. */
export function progressOf(status: JobStatus): number | undefined {
  if (status.state === 'done') return 1
  const { epochs = 1, steps } = status.spec
  const fractions = [status.samples / (status.epochSize * epochs), status.step / (steps ?? Number.NaN)].filter(Number.isFinite)
  return fractions.length === 0 ? undefined : Math.min(1, Math.max(...fractions))
}

/** Returns the seconds for which a job has run. If an earlier release has not recorded them, they count from its submission. */
export function elapsedOf(status: JobStatus): number | undefined {
  if (status.runSeconds !== undefined) return status.runSeconds
  const end = status.finished ?? (isFinished(status) ? undefined : Date.now())
  return end === undefined || !status.submitted ? undefined : (end - status.submitted) / 1000
}

/** Formats the gain of a job of `mesh python`. */
export const factor = formatter(value => `${value.toFixed(2)}×`)

/** Returns a node's name for display, given its peer id. */
export type HostName = (peer: string) => string

export function hostNames(members: MemberStatus[]): HostName {
  const names = new Map(members.map(({ peer, host, hostname, node }) => [peer, host ?? hostname ?? node]))
  return peer => names.get(peer) ?? shortId(peer)
}

const TRANSPORTS: Record<string, string> = {
  shm: 'Shared memory',
  rdma: 'RDMA',
  stream: 'TCP',
  tcp: 'TCP',
  infiniband: 'InfiniBand',
  roce: 'RoCE'
}

export function transportName(transport: string): string {
  return Object.hasOwn(TRANSPORTS, transport) ? TRANSPORTS[transport] : transport
}

/** Returns a text such as `3f2a9c1e with changes`, if the job has recorded its commit. */
export function commitOf({ revision }: JobStatus): string | undefined {
  return revision && `${revision.commit.slice(0, 8)}${revision.hasChanges ? ' with changes' : ''}`
}

/** The words for trainers that are no longer in their job. */
export const DEPARTURES = { lost: 'lost', left: 'left', mixed: 'left or lost' }
