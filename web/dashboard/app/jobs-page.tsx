// Lists the running, queued and finished jobs, or the run folders.
import type { VNode } from 'preact'
import type { JobStatus, JobSummary, TestReport } from '../../api-types.ts'
import { jobPath, usePollAll } from './client.ts'
import { Badge, Card, Empty, matches, Progress, Search } from './components.tsx'
import {
  bytes,
  count,
  dateTime,
  duration,
  elapsedOf,
  hasOwnLoop,
  isFinished,
  isSpreadJob,
  jobName,
  percent,
  programOf,
  progressOf,
  reportsNoSteps,
  taskOf
} from './format.ts'
import { link, setQuery } from './route.ts'
import { argumentColumns, chosenColumns, resultColumns, useLoggedValues, valueColumns } from './run-columns.tsx'
import { differingSettings, earlierJobs, latestOfRuns, reasonOf, remainingOf } from './runs.ts'
import { argumentsOf } from './script-arguments.ts'
import { type Column, numberColumn, Table, textColumn } from './table.tsx'

const DEFAULT_PRIORITY = 5
/** The results of a test job are computed from its files, so the list asks only for the latest ones. */
const MAX_LISTED_TESTS = 30

/** Summarizes what a job does. Paths are reduced to their last part. */
export function describeJob(job: JobStatus): string {
  const { model, data, strategy } = job.spec
  if (reportsNoSteps(job)) return `${isSpreadJob(job) ? 'python' : 'script'} · ${programOf(job)}`
  if (hasOwnLoop(job)) return [programOf(job), strategy].filter(Boolean).join(' · ')
  const short = (uri?: string) => uri?.split('?')[0].split('/').findLast(Boolean)
  return [taskOf(job) === 'train' ? undefined : taskOf(job), short(model), short(data), strategy].filter(Boolean).join(' · ')
}

function requestedTrainers({ spec: { trainers } }: JobStatus): string {
  return typeof trainers === 'object' ? `${trainers.min} to ${trainers.max}` : String(trainers)
}

/** Returns the reports of the latest test jobs that are done, by the jobs' ids. */
function useTestReports(jobs: JobStatus[]): Map<string, TestReport | undefined> {
  const tests = jobs.filter(job => taskOf(job) === 'test' && job.state === 'done').slice(-MAX_LISTED_TESTS)
  const { value = [] } = usePollAll<JobSummary>(tests.map(({ job }) => jobPath(job, 'summary')))
  return new Map(value.map(({ job, test }) => [job, test]))
}

export function JobsPage({ jobs, query, hasNode }: { jobs: JobStatus[]; query: URLSearchParams; hasNode: boolean }): VNode {
  const search = query.get('search') ?? ''
  const columnSearch = query.get('columns') ?? ''
  const selected = query.getAll('run')
  const runs = latestOfRuns(jobs)
  const differences = differingSettings(runs)
  const reports = useTestReports(jobs)
  const values = useLoggedValues(jobs)
  const args = (job: JobStatus): string[] => Array.from(argumentsOf(job), ([name, value]) => `${name}=${value}`)
  const settings = (job: JobStatus): string => differences.get(job.job)?.join(' ') ?? ''
  const ids = (job: JobStatus): string[] => [...earlierJobs(job, jobs), job].map(({ job }) => job)
  const found = runs.filter(
    job =>
      search === '' || matches(search, ...ids(job), jobName(job), describeJob(job), settings(job), ...args(job), job.state, job.owner ?? '')
  )
  const priority = (job: JobStatus): number => job.spec.priority ?? DEFAULT_PRIORITY
  const queued = found.filter(job => job.state === 'waiting').sort((a, b) => priority(b) - priority(a))
  const running = found.filter(job => job.state !== 'waiting' && !isFinished(job)).reverse()
  const finished = found.filter(isFinished).reverse()

  const select: Column<JobStatus> = {
    title: '',
    class: 'tight',
    cell: job => (
      <input
        type="checkbox"
        aria-label={`Select ${jobName(job)}`}
        disabled={taskOf(job) !== 'train'}
        checked={selected.includes(job.job)}
        onChange={event => setQuery({ run: event.currentTarget.checked ? [...selected, job.job] : selected.filter(id => id !== job.job) })}
      />
    )
  }
  const name: Column<JobStatus> = {
    title: 'Name',
    class: 'name',
    sort: jobName,
    cell: job => (
      <>
        <a href={link(['jobs', job.job])}>{jobName(job)}</a>
        <small>{[describeJob(job), job.resumes && `resumed at step ${count(job.resumes.step)}`].filter(Boolean).join(' · ')}</small>
        {settings(job) !== '' && <small class="code">{settings(job)}</small>}
      </>
    )
  }
  const state: Column<JobStatus> = { title: 'State', sort: job => job.state, cell: job => <Badge state={job.state} /> }
  const owner: Column<JobStatus> = { title: 'Owner', class: 'minor', sort: job => job.owner ?? '', cell: job => job.owner }
  const first = jobs.some(job => job.owner !== undefined) ? [select, name, owner, state] : [select, name, state]
  // These give way to the first few arguments and logged values.
  const secondary = (column: Column<JobStatus>): Column<JobStatus> => ({ ...column, rank: 2 })
  const submitted = { ...numberColumn<JobStatus>('Submitted', job => job.submitted || undefined, dateTime, 'minor'), rank: 4 }
  const step = numberColumn<JobStatus>('Step', job => (taskOf(job) === 'train' ? job.step : undefined), count, 'minor')
  const results = (rows: JobStatus[]) => [step, ...resultColumns(rows, reports), ...chosenColumns(columnSearch, valueColumns(rows, values))]
  const resources = [
    numberColumn<JobStatus>('Memory', job => job.resources?.memoryBytes, bytes, 'minor'),
    ...(running.some(job => job.resources?.gpuUtilization !== undefined)
      ? [numberColumn<JobStatus>('GPU use', job => job.resources?.gpuUtilization, percent, 'minor')]
      : [])
  ].map(secondary)
  const section = (title: string, rows: JobStatus[], columns: Column<JobStatus>[]) =>
    rows.length > 0 && (
      <Card title={title} aside={<small>{count(rows.length)}</small>}>
        <Table
          rows={rows}
          rowKey={job => job.job}
          note={reasonOf}
          columns={[...first, ...chosenColumns(columnSearch, argumentColumns(rows, runs)), ...columns]}
        />
      </Card>
    )

  return (
    <>
      <div class="heading">
        <h1>{hasNode ? 'Jobs' : 'Runs'}</h1>
        <span class="end" />
        <Search label="Filter" value={search} />
        {jobs.some(job => hasOwnLoop(job) || reportsNoSteps(job)) && (
          <Search label="Columns by name" value={columnSearch} setting="columns" />
        )}
        {selected.length > 0 && (
          <a class="button primary" href={link(['compare'], { run: selected })}>
            Compare {selected.length}
          </a>
        )}
      </div>
      {jobs.length === 0 && (
        <Empty title="No jobs yet">
          Start one with <code>mesh train train.py</code>, and it appears here.
        </Empty>
      )}
      {jobs.length > 0 && found.length === 0 && <Empty title="Nothing matches the filter" />}
      {section(hasNode ? 'Running' : 'Unfinished', running, [
        { title: 'Progress', class: 'minor', sort: progressOf, cell: job => !reportsNoSteps(job) && <Progress value={progressOf(job)} /> },
        numberColumn('Remaining', remainingOf, duration, 'minor'),
        ...results(running),
        secondary(numberColumn('Samples/s', job => (reportsNoSteps(job) ? undefined : job.samplesPerSecond), count, 'minor')),
        numberColumn('Trainers', job => job.members.length, count, 'minor'),
        ...resources,
        submitted
      ])}
      {section('Queue', queued, [numberColumn('Priority', priority), textColumn('Trainers', requestedTrainers, 'number minor'), submitted])}
      {section('Finished', finished, [...results(finished), numberColumn('Duration', elapsedOf, duration, 'minor'), submitted])}
    </>
  )
}
