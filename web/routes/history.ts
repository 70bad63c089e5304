import { json } from 'node:stream/consumers'
import { Hono } from 'hono'
import { InvalidParametersError } from '../../common/index.ts'
import { isInferenceJob } from '../../inference/types.ts'
import type { JobStatus, JobSummary, Metric, SeriesQuery, SeriesResponse, TestReport } from '../api-types.ts'
import { requestedJob } from '../callers.ts'
import type { Histories } from '../history/histories.ts'
import { isUserMetric, type JobHistory, METRICS } from '../history/job-history.ts'
import { LastValues } from '../history/last-values.ts'
import { type Env, type RequestContext, sendResult } from '../http.ts'
import type { JobReader } from './node.ts'

const MAX_POINTS = 10_000
/** The file in which `mesh fetch` stores the result of a test job. */
const TEST_REPORT = 'test.json'

/** Returns the routes that summarize a job's events. */
export function historyRoutes(readerOf: (c: RequestContext) => JobReader, histories: Histories): Hono<Env> {
  const reports = new WeakMap<JobHistory, TestReport | undefined>()
  const lastValues = new LastValues(histories)
  const open = async (c: RequestContext) => {
    const status = await readerOf(c).job(await requestedJob(c), { signal: c.var.signal })
    return { status, ...(await histories.get(status.job, c.req.query('earlier') === 'true' ? status.resumes : undefined)) }
  }
  const app = new Hono<Env>()
  app.get('/jobs/:job/summary', async c => {
    const { status, history, loading } = await open(c)
    const { job } = status
    let testError: string | undefined
    try {
      if (status.state === 'done' && !reports.has(history)) reports.set(history, await readReport(c, readerOf(c), status))
    } catch (error) {
      testError = (error as Error).message
    }
    return sendResult(c, { job, loading, ...history.summary(), test: reports.get(history), testError } satisfies JobSummary)
  })
  app.get('/jobs/:job/series', async c => {
    const query = parseSeriesQuery(c.req.query())
    const { history } = await open(c)
    return sendResult(c, { series: history.series(query) } satisfies SeriesResponse)
  })
  app.get('/jobs/:job/logs', async c => {
    const lines = oneOf('lines', c.req.query('lines') ?? 'all', ['all', 'main'] as const)
    return sendResult(c, (await open(c)).history.logs(lines))
  })
  app.get('/values', async c => {
    const { node, signal } = c.var
    const { jobs, members } = node === undefined ? { jobs: await readerOf(c).jobs({ signal }), members: [] } : await node.status({ signal })
    const alive = members.filter(({ state }) => state === 'alive').map(({ peer }) => peer)
    return sendResult(c, lastValues.of(jobs, new Set(alive)))
  })
  app.get('/links', async c => {
    const running = (await readerOf(c).jobs({ signal: c.var.signal })).filter(({ state }) => state === 'running')
    const links = await Promise.all(running.map(async ({ job }) => (await histories.get(job)).history.links(job)))
    return sendResult(c, links.flat())
  })
  return app
}

/** Returns the result of a test job, or the one that is saved in a run folder. */
async function readReport(c: RequestContext, reader: JobReader, status: JobStatus): Promise<TestReport | undefined> {
  const { node, signal } = c.var
  const { job } = status
  if (node !== undefined) {
    if (!isInferenceJob(status) || status.spec.task !== 'test') return undefined
    const { readTestReport } = await import('../../inference/results.ts')
    return { ...(await readTestReport(node, job, { signal, purpose: 'temporary' })) }
  }
  if (!(await reader.files(job, { signal })).some(({ name }) => name === TEST_REPORT)) return undefined
  return (await json(reader.file(job, TEST_REPORT, { signal }))) as TestReport
}

/** @throws InvalidParametersError */
function parseSeriesQuery(query: Record<string, string | undefined>): SeriesQuery {
  const number = (name: string, expected: string, isValid: (value: number) => boolean) => {
    const text = query[name]
    if (text !== undefined && (text === '' || !isValid(Number(text)))) throw invalid(name, text, expected)
    return text === undefined ? undefined : Number(text)
  }
  const metric = (name: string): Metric => (isUserMetric(name) ? name : oneOf('metrics', name, METRICS))
  return {
    metrics: query.metrics === undefined ? undefined : [...new Set(query.metrics.split(','))].map(metric),
    x: oneOf('x', query.x ?? 'step', ['step', 'samples', 'time'] as const),
    by: oneOf('by', query.by ?? 'job', ['job', 'trainer'] as const),
    points: number('points', `a whole number from 1 to ${MAX_POINTS}`, n => Number.isInteger(n) && n >= 1 && n <= MAX_POINTS),
    from: number('from', 'a number', Number.isFinite),
    to: number('to', 'a number', Number.isFinite)
  }
}

function invalid(name: string, value: string, expected: string): InvalidParametersError {
  return new InvalidParametersError(`the parameter "${name}" must be ${expected}, not '${value.slice(0, 100)}'`)
}

function oneOf<T extends string>(name: string, value: string, choices: readonly T[]): T {
  if (!choices.includes(value as T)) throw invalid(name, value, `one of ${choices.join(', ')}`)
  return value as T
}
