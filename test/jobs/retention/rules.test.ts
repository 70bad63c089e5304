import t from 'tap'
import { DEFAULT_RETENTION, type EndedJob, MAX_KEPT_JOBS, planDeletions, spaceWarnings } from '../../../jobs/retention/rules.ts'

const DAY = 86_400_000
const NOW = 1000 * DAY
const job = (job: string, days: number, bytes = 0, ...kept: EndedJob['kept']): EndedJob => ({ job, since: NOW - days * DAY, bytes, kept })
const deleted = (jobs: EndedJob[], settings = {}) => planDeletions(jobs, { ...DEFAULT_RETENTION, ...settings }, NOW).map(({ job }) => job)
const many = (count: number, ...kept: EndedJob['kept']) => Array.from({ length: count }, (_, i) => job(`j${i}`, 1, 0, ...kept))

t.test('no rule deletes a job that has a reason to be kept', async t => {
  const jobs = (['pinned', 'unfetched', 'loaded', 'serving', 'awaited'] as const).map(reason => job(reason, 900, 1e12, reason))
  t.same(deleted([...jobs, job('plain', 1)], { maxAgeMs: 1000, maxBytes: 0, maxJobs: 0 }), ['plain'])
})

t.test('each limit deletes the oldest jobs, and no more than it has to', async t => {
  const jobs = [job('b', 20, 5), job('empty', 25), job('a', 31, 5), job('c', 10, 5), job('pinned', 40, 5, 'pinned'), job('new', 0, 5)]
  t.same(deleted(jobs), ['a'])
  t.same(deleted(jobs, { maxBytes: 15 }), ['a', 'b'], 'a job without files frees nothing')
  t.same(deleted(jobs, { maxJobs: 3 }), ['a', 'empty'])
  t.same(deleted(jobs, { maxBytes: 0, maxJobs: 0 }), ['a', 'empty', 'b', 'c'], 'a job that was fetched a moment ago is spared')
  t.same(deleted([...many(MAX_KEPT_JOBS - 1, 'unfetched'), job('x', 2), job('y', 1)]), ['x'], 'the limit of the mesh holds too')
})

t.test('a node warns before it reaches a limit', async t => {
  const limits = (jobs: EndedJob[], free = 1e12) => [...spaceWarnings(jobs, DEFAULT_RETENTION, free).keys()]
  t.same(limits([...many(799, 'unfetched'), job('fetched', 1, 19e9)]), [])
  t.same(limits(many(800, 'unfetched')), ['jobs'])
  t.same(limits([job('large', 1, 16e9, 'pinned')]), ['size'])
  t.same(limits([], 9e8), ['disk'])
  t.same(limits([job('large', 1, 3e9)], 5e9), ['disk'], 'two more jobs of this size would not fit')
})
