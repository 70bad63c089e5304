// One job: its headline figures, its stop button, and its tabs.
import type { VNode } from 'preact'
import { useRef, useState } from 'preact/hooks'
import type { JobFile, JobLogs, JobStatus, JobSummary, LoggedValue } from '../../api-types.ts'
import { jobPath, type PollOptions, request, usePoll } from './client.ts'
import { Badge, Card, Choice, Empty, Loaded, Notice, Progress, Stats } from './components.tsx'
import {
  bytes,
  commitOf,
  count,
  dateTime,
  duration,
  elapsedOf,
  factor,
  type HostName,
  isFinished,
  isSpreadJob,
  isTorchrunJob,
  jobName,
  number,
  percent,
  plural,
  progressOf,
  reportsNoSteps,
  taskOf
} from './format.ts'
import { describeJob } from './jobs-page.tsx'
import { LogView } from './log-view.tsx'
import { MetricCharts } from './metric-charts.tsx'
import { link } from './route.ts'
import { isResult } from './run-columns.tsx'
import { earlierJobs, reasonOf, remainingOf } from './runs.ts'
import { argumentsOf } from './script-arguments.ts'
import { settingsOf } from './settings.ts'
import { numberColumn, Table, textColumn } from './table.tsx'
import { TestResults } from './test-results.tsx'
import { Timeline } from './timeline.tsx'
import { Trainers, trainerIdentities } from './trainers.tsx'

const MAX_HEADLINE_VALUES = 3

interface Props {
  job: JobStatus
  jobs: JobStatus[]
  tab: string | undefined
  query: URLSearchParams
  hasNode: boolean
  hostName: HostName
}

export function JobPage({ job, jobs, tab, query, hasNode, hostName, mayStop }: Props & { mayStop: boolean }): VNode {
  const live = !isFinished(job)
  const training = taskOf(job) === 'train'
  const [loading, setLoading] = useState(true)
  // A finished job can still receive late events, but only rarely.
  const summary = usePoll<JobSummary>(jobPath(job.job, 'summary?earlier=true'), { everyMs: live || loading ? 1000 : 15_000 })
  if (summary.value !== undefined && summary.value.loading !== loading) setLoading(summary.value.loading)
  const poll = live || loading ? { everyMs: 1500 } : { revision: summary.value?.events }
  const tabs = [
    ...(training ? ['Charts', 'Trainers'] : []),
    ...(taskOf(job) === 'test' || summary.value?.test !== undefined ? ['Results'] : []),
    ...(reportsNoSteps(job) ? ['Logs', 'Timeline'] : ['Timeline', 'Logs']),
    ...['Files', 'Settings']
  ]
  const current = tabs.find(name => name.toLowerCase() === tab) ?? tabs[0]

  const earlier = earlierJobs(job, jobs)
  const later = jobs.filter(({ resumes }) => resumes?.job === job.job)
  const reason = reasonOf(job)
  const verdict = summary.value?.verdict
  const links = (linked: JobStatus[]): VNode[] =>
    linked.map(other => (
      <a key={other.job} class="spaced" href={link(['jobs', other.job])}>
        {other.job}
      </a>
    ))

  const content = (summary: JobSummary): VNode => {
    const trainers = trainerIdentities(summary, hasNode ? hostName : undefined)
    if (current === 'Charts') return <MetricCharts {...{ query, poll, trainers }} jobs={[job.job]} timeline={summary.timeline} />
    if (current === 'Trainers') return <Trainers {...{ summary, trainers, live, query }} />
    if (current === 'Results') return <TestResults report={summary.test} query={query} />
    if (current === 'Timeline') return <Timeline {...{ summary, trainers, query }} lastStep={reportsNoSteps(job) ? undefined : job.step} />
    if (current === 'Logs') return <Logs {...{ job, poll, query, hostName, hasNode }} />
    if (current === 'Files') return <Files job={job} />
    return (
      <Card title="Settings">
        <Table<[string, string]>
          rows={[...argumentsOf(job), ...settingsOf(job)]}
          columns={[textColumn('Name', ([name]) => name, 'code'), textColumn('Value', ([, value]) => value, 'code wide')]}
        />
      </Card>
    )
  }

  return (
    <>
      <div class="heading">
        <div>
          <h1>
            {jobName(job)} <Badge state={job.state} />
          </h1>
          <small>
            {[
              describeJob(job),
              jobName(job) !== job.job && job.job,
              job.revision && `commit ${commitOf(job)}`,
              job.owner,
              job.submitted && dateTime(job.submitted)
            ]
              .filter(Boolean)
              .join(' · ')}
            {earlier.length > 0 && <> · continues {links(earlier)}</>}
            {later.length > 0 && <> · resumed as {links(later)}</>}
          </small>
        </div>
        <span class="end" />
        {live && !reportsNoSteps(job) && (
          <span class="progress">
            <Progress value={progressOf(job)} /> <small>{Math.floor((progressOf(job) ?? 0) * 100)}%</small>
          </span>
        )}
        {live && mayStop && <StopButton job={job} />}
      </div>
      {reason && <Notice tone={job.state === 'failed' ? 'bad' : job.state === 'paused' ? 'warning' : 'neutral'}>{reason}</Notice>}
      {verdict && <Notice tone={verdict.cause === undefined ? 'neutral' : 'warning'}>Speed: {verdict.message}.</Notice>}
      {!!job.division?.devices.length && (
        <Notice tone="neutral">Devices: {["the script's own", ...job.division.devices].join(', ')}.</Notice>
      )}
      {summary.value?.loading && <Notice tone="neutral">Reading the job's history: {plural(summary.value.events, 'event')} so far.</Notice>}
      {summary.value?.testError && <Notice tone="bad">The test results cannot be read: {summary.value.testError}</Notice>}
      {!!summary.value?.skipped && <Notice>Skipped {plural(summary.value.skipped, 'damaged line')} in this run's metrics.</Notice>}
      {summary.value?.test === undefined || training ? <Headline job={job} values={summary.value?.values} hasNode={hasNode} /> : null}
      <nav class="tabs underlined" aria-label="Views of the job">
        {tabs.map(name => (
          <a key={name} href={link(['jobs', job.job, name.toLowerCase()])} aria-current={name === current ? 'page' : undefined}>
            {name}
          </a>
        ))}
      </nav>
      <Loaded from={summary}>{content}</Loaded>
    </>
  )
}

/** Returns a script's validation results other than its score. For a script that has neither, it returns the first values that it logs. */
function ownResults({ score }: JobStatus, values: LoggedValue[]): [string, string, string][] {
  const results = values.filter(({ name }) => isResult(name))
  // The frameworks log these by themselves.
  const others = values.filter(({ name }) => !/^(loss|epoch|step|lr|learning_rate|grad_norm|total_flos|train_.*)$/.test(name))
  return (results.length > 0 || score !== undefined ? results : others)
    .filter(({ name }) => name !== score?.name)
    .slice(0, MAX_HEADLINE_VALUES)
    .map(({ name, value, step }) => [name, number(value), `step ${count(step)}`])
}

function Headline({ job, values = [], hasNode }: { job: JobStatus; values?: LoggedValue[]; hasNode: boolean }): VNode {
  const training = taskOf(job) === 'train'
  const running = hasNode && !isFinished(job)
  const { epochs, steps } = job.spec
  const hasEndedWithEpoch = isFinished(job) && job.samples === job.epoch * job.epochSize
  const time: [string, string | false] = [running ? 'Elapsed' : 'Duration', (hasNode || isFinished(job)) && duration(elapsedOf(job))]
  const { memoryBytes, diskBytes, gpuMemoryBytes, gpuUtilization } = job.resources ?? {}
  const resources: [string, string | false][] = [
    ['Memory', memoryBytes !== undefined && bytes(memoryBytes)],
    ['GPU use', gpuUtilization !== undefined && percent(gpuUtilization)],
    ['GPU memory', gpuMemoryBytes !== undefined && bytes(gpuMemoryBytes)],
    ['Disk', diskBytes !== undefined && bytes(diskBytes)]
  ]
  if (job.division !== undefined) {
    const { devices, calls, dividedCalls, share, gain } = job.division
    const figures: Parameters<typeof Stats>[0]['items'] = [
      ['Devices', count(devices.length + 1)],
      ['Divided calls', count(dividedCalls), `of ${count(calls)}`],
      ['Divided work', percent(share), 'of a step'],
      ['Speed', factor(gain), 'that of one device']
    ]
    return <Stats items={[...figures, time, ...resources]} />
  }
  if (reportsNoSteps(job)) {
    const hasRanks = job.members.length > 0
    const nodes = new Set(job.members.map(member => member.peer))
    return (
      <Stats items={[['Processes', hasRanks && count(job.members.length)], ['Nodes', hasRanks && count(nodes.size)], time, ...resources]} />
    )
  }
  return (
    <Stats
      items={[
        ['Training loss', job.loss !== job.testLoss && number(job.loss)],
        ['Score', job.score !== undefined && number(job.score.value), job.score?.name],
        ...ownResults(job, values),
        ['Test loss', number(job.testLoss)],
        ['Test accuracy', percent(job.accuracy)],
        ['Step', training && count(job.step), steps === undefined ? undefined : `of ${count(steps)}`],
        [
          'Epoch',
          training && job.step > 0 && count(Math.min(job.epoch + Number(!hasEndedWithEpoch), epochs)),
          steps === undefined ? `of ${count(epochs)}` : undefined
        ],
        ['Samples', !running || !training ? count(job.samples) : false, training ? undefined : `of ${count(job.epochSize)}`],
        ['Throughput', running && count(job.samplesPerSecond), 'samples/s'],
        [training ? 'Trainers' : 'Workers', job.members.length > 0 && count(job.members.length)],
        time,
        ['Remaining', running && duration(remainingOf(job))],
        ...resources
      ]}
    />
  )
}

function effectOfStopping(job: JobStatus): string {
  if (job.state === 'waiting') return 'The job is removed from the queue.'
  if (isTorchrunJob(job))
    return 'The script is stopped, and the job releases its devices. It keeps what the script has saved in its checkpoint folder.'
  if (isSpreadJob(job)) return 'The job releases its devices, and its script goes on alone.'
  if (taskOf(job) === 'train') return 'The job writes a checkpoint and releases its devices. You can resume it later from that checkpoint.'
  return 'The job releases its devices, and its results remain incomplete.'
}

function StopButton({ job }: { job: JobStatus }): VNode {
  const dialog = useRef<HTMLDialogElement>(null)
  const [pending, setPending] = useState(false)
  const [failure, setFailure] = useState<string>()
  const stop = async (): Promise<void> => {
    setPending(true)
    setFailure(undefined)
    try {
      await request('POST', jobPath(job.job, 'stop'))
      dialog.current?.close()
    } catch (error) {
      setFailure((error as Error).message)
      dialog.current?.showModal()
    }
    setPending(false)
  }
  return (
    <>
      <button type="button" class="danger" disabled={job.state === 'stopping'} onClick={() => dialog.current?.showModal()}>
        Stop
      </button>
      <dialog ref={dialog} aria-labelledby="stop-title">
        <h2 id="stop-title">Stop {jobName(job)}?</h2>
        <p>{effectOfStopping(job)}</p>
        {failure !== undefined && <Notice tone="bad">The request failed: {failure}</Notice>}
        <footer>
          <button type="button" onClick={() => dialog.current?.close()}>
            {pending ? 'Close' : 'Cancel'}
          </button>
          <button type="button" class="primary danger" disabled={pending} onClick={stop}>
            {pending ? 'Stopping…' : 'Stop job'}
          </button>
        </footer>
      </dialog>
    </>
  )
}

function Logs({ job, poll, query, hostName, hasNode }: Omit<Props, 'tab' | 'jobs'> & { poll: PollOptions }): VNode {
  const selection = query.get('lines') === 'all' ? 'all' : 'main'
  const logs = usePoll<JobLogs>(jobPath(job.job, `logs?lines=${hasNode ? selection : 'main'}`), poll)
  const choice = <Choice label="Output" value={selection} options={{ main: 'Main trainer', all: 'Every trainer' }} setting="lines" />
  return (
    <Loaded from={logs}>
      {({ lines, total }) =>
        total === 0 && selection === 'main' ? (
          <Empty title="No log lines">
            {hasNode ? 'Warnings and errors of this job appear here.' : 'A run folder does not store log lines.'}
          </Empty>
        ) : (
          <LogView
            title="Logs"
            query={query}
            total={total}
            filter={hasNode ? choice : <small>A run folder does not store the nodes' messages.</small>}
            lines={lines.map(line => ({
              ...line,
              source: line.host ?? (line.node === '' ? 'job' : hostName(line.node)),
              text: line.message
            }))}
          />
        )
      }
    </Loaded>
  )
}

function Files({ job }: { job: JobStatus }): VNode {
  const stored = usePoll<JobFile[]>(jobPath(job.job, 'files'), { everyMs: 5000 })
  // The node may first have to fetch the script's files from another one, and the other files need not wait for that.
  const hasSnapshot = stored.value?.some(({ name }) => name.startsWith('snapshots/'))
  const unpacked = usePoll<JobFile[]>(hasSnapshot ? jobPath(job.job, 'files?unpacked=true') : undefined, { everyMs: 5000 })
  const files = unpacked.value === undefined ? stored : unpacked
  const [failure, setFailure] = useState<string>()
  const url = (name: string): string => `v1/${jobPath(job.job, `files/${encodeURIComponent(name)}?unpacked=true`)}`
  // A link cannot send the token, so the server first sets a cookie that permits downloads.
  const download = async (event: Event, name: string): Promise<void> => {
    event.preventDefault()
    try {
      await request('POST', 'session')
      Object.assign(document.createElement('a'), { href: url(name), download: name.split('/').at(-1) }).click()
      setFailure(undefined)
    } catch (error) {
      setFailure(`${name} cannot be downloaded: ${(error as Error).message}`)
    }
  }
  const rank = ({ name }: JobFile): number => (/^(project-files|output|outside-files)\//.test(name) ? -1 : Number(name.includes('/')))
  return (
    <Loaded from={files}>
      {files =>
        files.length === 0 ? (
          <Empty title="No files yet">Checkpoints and results appear here when the job has written them.</Empty>
        ) : (
          <Card title="Files" aside={<small>{bytes(files.reduce((sum, file) => sum + file.bytes, 0))}</small>}>
            {failure !== undefined && <Notice tone="bad">{failure}</Notice>}
            {hasSnapshot && unpacked.value === undefined && (
              <Notice tone="neutral">The script's own files have not been read yet. {unpacked.error?.message}</Notice>
            )}
            {isTorchrunJob(job) && files.some(({ name }) => name.startsWith('checkpoints/')) && (
              <Notice tone="neutral">
                Each checkpoint is an archive of the script's files. To unpack the newest one, run{' '}
                <code>mesh fetch {job.job} --out DIR</code>.
              </Notice>
            )}
            <Table<JobFile>
              rows={files.toSorted((a, b) => rank(a) - rank(b))}
              columns={[
                {
                  title: 'Name',
                  class: 'wide',
                  sort: ({ name }) => name,
                  cell: ({ name }) => (
                    <a href={url(name)} onClick={event => download(event, name)}>
                      {name}
                    </a>
                  )
                },
                numberColumn('Size', file => file.bytes, bytes)
              ]}
            />
          </Card>
        )
      }
    </Loaded>
  )
}
