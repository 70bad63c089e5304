// Overlays the curves of several runs, and lists the settings in which they differ.
import type { VNode } from 'preact'
import type { JobStatus, JobSummary } from '../../api-types.ts'
import { jobPath, usePollAll } from './client.ts'
import { Badge, Card, colorOf, Empty, matches, Notice, Search, Swatch } from './components.tsx'
import { duration, elapsedOf, isFinished, jobName, programOf, taskOf } from './format.ts'
import { describeJob } from './jobs-page.tsx'
import { MetricCharts } from './metric-charts.tsx'
import { link, setQuery } from './route.ts'
import { chosenColumns, resultColumns, settingColumns, useLoggedValues, valueColumns } from './run-columns.tsx'
import { latestOfRuns, namesThatDiffer } from './runs.ts'
import { argumentsOf } from './script-arguments.ts'
import { settingsOf } from './settings.ts'
import { numberColumn, Table } from './table.tsx'

/** Without a selection in the URL, the page shows this many of the latest runs. */
const DEFAULT_RUNS = 5

export function ComparePage({ jobs, query }: { jobs: JobStatus[]; query: URLSearchParams }): VNode {
  const current = new Set(latestOfRuns(jobs))
  const candidates = jobs.filter(job => taskOf(job) === 'train' && (current.has(job) || query.getAll('run').includes(job.job)))
  const latest = candidates.filter(job => job.state !== 'waiting').slice(-DEFAULT_RUNS)
  const ids = query.has('run') ? query.getAll('run').filter(Boolean) : latest.map(({ job }) => job)
  const selected = candidates.filter(({ job }) => ids.includes(job))
  const missing = ids.filter(id => !selected.some(({ job }) => job === id))
  const search = query.get('search') ?? ''

  const summaries = usePollAll<JobSummary>(
    selected.map(({ job }) => jobPath(job, 'summary?earlier=true')),
    { everyMs: 3000 }
  ).value
  const poll = selected.every(isFinished) ? { revision: summaries?.map(({ events }) => events).join() } : { everyMs: 3000 }
  const runs = new Map(
    selected.map(job => {
      const ambiguous = selected.some(other => other !== job && jobName(other) === jobName(job))
      return [job.job, { label: ambiguous ? `${jobName(job)} (${job.job})` : jobName(job), color: colorOf(ids.indexOf(job.job)) }]
    })
  )
  // A node, and so a fetched run, knows a model's file only by its name.
  const settings = new Map(selected.map(job => [job, settingsOf(job).set('model', programOf(job)?.replace(/^\/.*\//, '') ?? '')]))
  const differing = namesThatDiffer([...settings.values()]).filter(name => !['name', 'resume', 'scriptArgs'].includes(name))
  const args = new Map(selected.map(job => [job, argumentsOf(job)]))
  const inputs = [
    ...settingColumns('argument', namesThatDiffer([...args.values()]), args),
    ...settingColumns('setting', differing, settings)
  ]
  const values = useLoggedValues(selected)
  const columnSearch = query.get('columns') ?? ''
  // An empty value keeps an empty selection apart from the default one.
  const select = (run: string[]): void => setQuery({ run: run.length > 0 ? run : '' })

  if (candidates.length === 0) return <Empty title="No runs to compare">Training jobs appear here once they have been submitted.</Empty>
  return (
    <>
      <div class="heading">
        <h1>Compare runs</h1>
        <span class="end" />
        <Search label="Columns by name" value={columnSearch} setting="columns" />
      </div>
      {missing.length > 0 && <Notice>This server does not know these runs: {missing.join(', ')}</Notice>}
      <div class="sidebar-layout">
        <section class="card picker" aria-label="Runs">
          <Search label="Filter runs" value={search} />
          {candidates
            .filter(job => matches(search, job.job, jobName(job), describeJob(job)))
            .reverse()
            .map(job => (
              <label key={job.job} title={job.job}>
                <input
                  type="checkbox"
                  checked={runs.has(job.job)}
                  style={{ accentColor: runs.get(job.job)?.color }}
                  onChange={event => select(event.currentTarget.checked ? [...ids, job.job] : ids.filter(id => id !== job.job))}
                />
                <span class="name">
                  {runs.get(job.job)?.label ?? jobName(job)} <small>{describeJob(job)}</small>
                </span>
              </label>
            ))}
        </section>
        {selected.length === 0 ? (
          <Empty title="No runs are selected">Select runs from the list to overlay their curves.</Empty>
        ) : (
          <div class="stack">
            <Card title="Results" aside={<small>with the arguments and settings that differ</small>}>
              <Table<JobStatus>
                rows={selected}
                columns={[
                  {
                    title: 'Run',
                    class: 'name',
                    sort: jobName,
                    cell: ({ job }) => (
                      <a href={link(['jobs', job])}>
                        <Swatch color={colorOf(ids.indexOf(job))} /> {runs.get(job)?.label}
                      </a>
                    )
                  },
                  { title: 'State', cell: job => <Badge state={job.state} /> },
                  ...chosenColumns(columnSearch, inputs),
                  ...resultColumns(selected),
                  ...chosenColumns(columnSearch, valueColumns(selected, values)),
                  numberColumn('Duration', elapsedOf, duration)
                ]}
              />
            </Card>
            <MetricCharts query={query} jobs={[...runs.keys()]} runs={runs} poll={poll} />
          </div>
        )}
      </div>
    </>
  )
}
