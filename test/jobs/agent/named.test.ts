// How users name jobs and members.
import t from 'tap'
import { shortPeerId } from '../../../common/text/index.ts'
import { jobNamed, type LocalJob } from '../../../jobs/agent/local-job.ts'
import { createIdentity } from '../../../mesh/index.ts'
import { memberNamed } from '../../../node/member-named.ts'

const wrong = { name: 'InvalidParametersError', exitCode: 2 }

t.test('a member is named by its id or by its beginning or end, and a departed member by its whole id', async t => {
  const [a, b, gone] = [1, 2, 3].map(() => createIdentity().peer) as [string, string, string]
  const members = [a, b]
  for (const name of [a, shortPeerId(a), a.slice(-8), a.slice(0, -8)]) t.equal(memberNamed(members, name), a, name)
  t.equal(memberNamed(members, gone), gone)
  t.throws(() => memberNamed(members, a.slice(0, 8)), { ...wrong, message: /2 nodes match '12D3KooW'/ })
  for (const name of ['', '…', a.slice(-1), shortPeerId(gone), `${gone}x`])
    t.throws(() => memberNamed(members, name), { name: 'NotFoundError' }, name)
})

t.test('a member is named by its host as the tables show it, by its hostname or by its address', async t => {
  const hosts = new Map(['gpu1 (10.0.0.1)', 'gpu2/node (10.0.0.2)', 'gpu2/node-1 (10.0.0.2)'].map(host => [createIdentity().peer, host]))
  const named = (name: string) => hosts.get(memberNamed([...hosts.keys()], name, peer => hosts.get(peer)!))
  for (const name of ['gpu1', '10.0.0.1', 'gpu1 (10.0.0.1)']) t.equal(named(name), 'gpu1 (10.0.0.1)', name)
  t.equal(named('gpu2/node'), 'gpu2/node (10.0.0.2)')
  for (const name of ['gpu2', '10.0.0.2']) t.throws(() => named(name), { ...wrong, message: /2 nodes match .* for gpu2\/node-1 / }, name)
  t.throws(() => named('gpu'), { name: 'NotFoundError' })
  t.throws(() => named('node-1'), { name: 'NotFoundError', message: /such as gpu2\/node-1,/ })
})

t.test('an empty name matches no job, although it is a prefix of every id', async t => {
  const job = { record: { job: 'a1b2', spec: {} } } as LocalJob
  const jobs = new Map([['a1b2', job]])
  t.equal(jobNamed(jobs, 'a1'), job)
  t.throws(() => jobNamed(jobs, ''), wrong)
})

t.test("a name means the job of the person who asks, even if it is another's name or the beginning of an id", async t => {
  const records = [
    ['a1', 'alice', 'exp'],
    ['b2', 'bob', 'exp'],
    ['c3', 'bob', 'a'],
    ['d4', 'bob', 'only']
  ] as const
  const jobs = new Map(records.map(([job, owner, name]) => [job, { record: { job, owner, spec: { name } } } as LocalJob]))
  const id = (name: string, owner: string) => jobNamed(jobs, name, owner).record.job
  t.same(
    [id('exp', 'alice'), id('exp', 'bob'), id('a', 'bob'), id('bob/exp', 'alice'), id('only', 'alice')],
    ['a1', 'b2', 'c3', 'b2', 'd4']
  )
  t.throws(() => id('exp', 'carol'), { message: /a1 of alice, b2 of bob$/ })
})

t.test('a name that a person has used again means the job that is running, and never one of several that have ended', async t => {
  const job = (id: string, submitted: number, result?: object) =>
    [id, { record: { job: id, owner: 'alice', submitted, spec: { name: 'exp' } }, outline: {}, result } as LocalJob] as const
  const jobs = new Map([job('a1', 1, { state: 'done' }), job('b2', 2)])
  for (const name of ['exp', 'alice/exp']) t.equal(jobNamed(jobs, name, 'bob').record.job, 'b2')
  jobs.set(...job('b2', 2, { state: 'done' }))
  t.throws(() => jobNamed(jobs, 'exp', 'alice'), { message: '2 jobs match exp; give one of their ids, latest first: b2, a1' })
})

t.test('the name of a run that has been resumed means its newest job, unless the run has forked', async t => {
  const job = (id: string, earlier?: string) =>
    [id, { record: { job: id, spec: { name: 'exp' } }, outline: { resumes: earlier && { job: earlier } }, result: {} } as LocalJob] as const
  const jobs = new Map([job('a1'), job('c3', 'b2'), job('b2', 'a1')])
  t.equal(jobNamed(jobs, 'exp').record.job, 'c3')
  jobs.set(...job('d4', 'a1'))
  t.throws(() => jobNamed(jobs, 'exp'), { message: /^4 jobs match exp/ })
})
