// runs long
// Tests which jobs a node remembers. The fake mesh has only records.
import { existsSync, mkdirSync, readdirSync } from 'node:fs'
import { join } from 'node:path'
import { encode } from 'cborg'
import t, { type Test } from 'tap'
import type { Runtime } from '../../../actors/index.ts'
import { OverloadedError, silentLogger } from '../../../common/index.ts'
import { NodeAgent } from '../../../jobs/agent/agent.ts'
import { ended } from '../../../jobs/agent/completion.ts'
import { jobNamed } from '../../../jobs/agent/local-job.ts'
import { submitJob } from '../../../jobs/agent/submission.ts'
import { groupRecord } from '../../../jobs/records.ts'
import type { Mesh, MeshRecord } from '../../../mesh/index.ts'
import { jobRecord } from '../../../training/job/records.ts'
import { ManualClock } from '../../manual-clock.ts'
import { until } from '../../processes/cluster.ts'
import { jobOf, memberOn, training } from '../../training/job/jobs.ts'

/** Stands in for the preparation of a training job, and leaves a folder behind as that does. */
const prepare: typeof training.prepare = async (spec, { folder }) => {
  mkdirSync(join(folder, 'model'), { recursive: true })
  return { spec, fingerprint: jobOf().fingerprint }
}
const queued = jobOf({ wait: true }).spec

function world(
  t: Test,
  call: (method: string, argument: unknown, options: { signal?: AbortSignal }) => Promise<unknown> = async () => {},
  decided = new Map<string, Uint8Array>(),
  known = new Map<string, MeshRecord>()
) {
  const listeners = new Map<string, ((record: MeshRecord) => void)[]>()
  const records = {
    on(kind: string, callback: (record: MeshRecord) => void) {
      listeners.set(kind, [...(listeners.get(kind) ?? []), callback])
      return () => {}
    },
    put(kind: string, key: string, payload: Uint8Array, { ttl = 86_400_000 } = {}) {
      const record = { kind, key, payload, author: 'a', expiry: Date.now() + ttl } as MeshRecord
      known.set(`${kind} ${key}`, record)
      for (const callback of listeners.get(kind) ?? []) callback(record)
      return record
    },
    get: (kind: string, key: string) => [known.get(`${kind} ${key}`)].find(r => r !== undefined && r.expiry > Date.now()),
    list: (kind: string) => [...known.values()].filter(r => r.kind === kind && r.expiry > Date.now())
  }
  const none = () => () => {}
  const agreement = {
    keys: () => [...decided.keys()],
    decided: (key: string) => ({ value: decided.get(key) }),
    forgetPast: async () => {},
    registerSeries: none,
    registerReporter: none,
    onDecided: none
  }
  const holeListeners: ((hole: { message: string }) => void)[] = []
  const mesh = {
    peer: 'a',
    alive: () => ['a'],
    members: () => [],
    missing: (): string[] => [],
    allMembersUp: () => false,
    hostName: (peer: string) => peer,
    capabilities: () => undefined,
    handle: none,
    handleStream: none,
    onNotify: none,
    onMembers: none,
    onBlackHole(listener: (hole: { message: string }) => void) {
      holeListeners.push(listener)
      return () => {}
    },
    catchUp: { register: none },
    records,
    agreement
  }
  const runtime = { register: none, owner: () => 'b', deactivate: async () => {}, close: async () => {}, at: () => ({ call }) }
  const stateDir = t.testdir()
  const clock = new ManualClock()
  const logged: string[] = []
  const log = (message: string) => void logged.push(message)
  const agent = new NodeAgent({
    mesh: mesh as unknown as Mesh,
    runtime: runtime as unknown as Runtime,
    logger: { ...silentLogger, info: log, warn: log, error: log },
    clock,
    folder: join(stateDir, 'jobs'),
    kinds: [{ ...training, prepare }]
  })
  const learn = (job: string, spec = {}) => records.put('job', job, jobRecord.encode({ ...jobOf(spec), job }))
  const end = (job: string, finished = Date.now()) =>
    records.put('job-control', `${job}/result`, encode({ ...ended('done', ''), finished }))
  return { agent, records, stateDir, known, clock, logged, mesh, learn, end, holeListeners }
}

/** Returns a node that has started, and knows these jobs as done. */
function started(t: Test, jobs: string[], known?: Map<string, MeshRecord>) {
  const node = world(t, undefined, undefined, known)
  node.agent.start()
  t.teardown(() => node.agent.close())
  for (const job of jobs) {
    node.learn(job)
    node.end(job)
  }
  return { ...node, ...node.agent.components, clock: node.clock, fakeMesh: node.mesh }
}

const names = (count: number) => Array.from({ length: count }, (_, i) => `job${i}`)

t.test('a job whose submission is cancelled does not run', async t => {
  const giveUp = new AbortController()
  const { agent, records } = world(t, (_method, _argument, { signal }) => {
    const { promise, reject } = Promise.withResolvers<never>()
    signal!.addEventListener('abort', () => reject(new Error('no majority answers')))
    giveUp.abort()
    return promise
  })
  await t.rejects(submitJob(agent.components, queued, giveUp.signal), { name: 'AbortedError' })
  t.ok(records.get('job-control', `${records.list('job')[0]!.key}/stop`))
})

t.test('a node that has just become responsible for a job names a host that drops large packets in its log', async t => {
  const { learn, jobs, runtime, holeListeners } = started(t, [])
  learn('moved')
  learn('elsewhere')
  runtime.owner = (_actor, id) => (id === 'moved' ? 'a' : 'b')
  const added = ['moved', 'elsewhere'].map(id => t.capture(jobs.get(id)!, 'add'))
  for (const listener of holeListeners) listener({ message: 'evicted b' })
  t.match(added[0]!.args(), [[{ level: 'warn', message: 'evicted b' }]])
  t.same(added[1]!.args(), [])
})

t.test('a job that the mesh rejects leaves no files', async t => {
  const { agent, records, stateDir } = world(t)
  records.put = () => {
    throw new OverloadedError('this mesh is full')
  }
  await t.rejects(submitJob(agent.components, queued), { name: 'OverloadedError' })
  t.same(readdirSync(join(stateDir, 'jobs')), [])
})

t.test('an unfetched job outlives any number of newer jobs, and the expiry of its own records', async t => {
  const { clock, records, known, agent } = started(t, names(60))
  await clock.advance(60_000)
  t.equal(records.list('job').filter(record => record.expiry > Date.now() + 4_000_000).length, 50, 'older jobs need only one record')
  await agent.close()
  const now = Date.now() + 400 * 86_400_000
  t.intercept(Date, 'now', { value: () => now })
  t.same(records.list('job'), [])
  const restarted = started(t, [], known)
  await restarted.clock.advance(120_000)
  t.equal(restarted.jobs.size, 60)
  t.equal(jobNamed(restarted.jobs, 'job0').result?.state, 'done')
  t.same(restarted.logged, [])
})

t.test('a fetched job is deleted by age and logged, unless another job waits for it or a node is missing', async t => {
  const { clock, retention, jobs, logged, learn, end, stateDir, fakeMesh, records } = started(t, ['old', 'awaited'])
  learn('next', { after: [{ job: 'awaited', exit: 'done' }] })
  for (const job of ['old', 'awaited']) retention.marks.set(job, 'fetched', { at: Date.now() })
  await t.rejects(retention.remove(jobs.get('awaited')!, true), { name: 'InUseError' })
  await t.rejects(retention.remove(jobs.get('next')!, true), { message: /has not ended/ })
  const now = Date.now() + 31 * 86_400_000
  t.intercept(Date, 'now', { value: () => now })
  fakeMesh.missing = () => ['b']
  await clock.advance(60_000)
  t.equal(jobs.size, 3, 'the missing node may know of a pin')
  fakeMesh.missing = () => []
  await clock.advance(60_000)
  await until('the deletion', () => logged[0])
  t.match(logged, [/^deleted job old .*older than 30 d/])
  t.notOk(existsSync(join(stateDir, 'jobs/old')))
  t.same([...jobs.keys()], ['awaited', 'next'])
  end('next')
  await retention.changeSettings({})
  t.same([...jobs.keys()], ['next'])
  const lasting = records.list('job-retention').filter(record => record.expiry > now + 4_000_000)
  t.same(lasting.map(record => record.key).sort(), ['next/ended', 'settings'], 'the records of deleted jobs make room')
})

for (const obstacle of [undefined, 'is down']) {
  t.test(`a deleted job leaves ${obstacle ? `its actor and its records while a node ${obstacle}` : 'nothing within minutes'}`, async t => {
    let now = Date.now()
    t.intercept(Date, 'now', { value: () => now })
    const { clock, retention, records, fakeMesh, runtime, end } = started(t, [])
    const erased: string[] = []
    Object.assign(runtime, { owner: () => 'a', administration: { erase: async ({ key }: { key: string }) => erased.push(key) } })
    Object.assign(fakeMesh, { allMembersUp: () => obstacle !== 'is down', capabilities: () => ({ devices: [] }) })
    for (const [i, job] of names(51).entries()) {
      records.put('job', job, jobRecord.encode({ ...jobOf(), job, submitted: now }))
      end(job, now + i)
    }
    const pass = async (minutes: number) => {
      for (let i = 0; i < minutes; i++) {
        now += 60_000
        await clock.advance(60_000)
      }
    }
    await pass(4)
    retention.marks.set('job0', 'fetched', { at: now })
    await retention.changeSettings({ maxJobs: 0 })
    await pass(4)
    const left = ['job', 'job-control', 'job-retention'].flatMap(records.list).filter(({ key }) => key.split('/')[0] === 'job0')
    t.same([erased, left.length], obstacle ? [[], 5] : [['job0'], 0])
  })
}

t.test('a pin wins against a node that deletes by rule, and outlives the node that set it', async t => {
  const { clock, retention, jobs, known } = started(t, ['pinned'])
  const job = jobs.get('pinned')!
  retention.pin(job, true)
  retention.marks.set('pinned', 'deleted', { reason: 'old', requested: false, result: job.result! })
  known.delete('job-retention pinned/pin')
  await clock.advance(60_000)
  t.equal(jobs.get('pinned'), job)
  t.ok(known.has('job-retention pinned/pin'))
})

t.test('a mesh that is full of unfetched results refuses new jobs and deletes nothing', async t => {
  const { agent, retention, jobs, logged } = started(t, names(1000))
  await retention.changeSettings({ maxJobs: 0 })
  t.equal(jobs.size, 1000)
  t.match(logged, [/keeps 1000 ended jobs/])
  await t.rejects(submitJob(agent.components, queued), { name: 'OverloadedError', message: /no room for another.*mesh fetch.*mesh rm/ })
  await retention.remove(jobs.get('job7')!, false)
  t.doesNotThrow(() => retention.checkRoom())
})

t.test('a restarted node knows the last generation that it voted on', async t => {
  const group = {
    job: 'j1',
    generation: 10,
    members: [memberOn('a')],
    voters: ['a'],
    algorithm: 'allreduce' as const,
    founders: 1,
    resume: { step: 40, epoch: 0, position: 0, hash: 'h', from: ['t-a'] },
    forced: false,
    reason: ''
  }
  const { agent, records } = world(t, undefined, new Map([['job/j1/10', groupRecord.encode(group)]]))
  records.put('job', 'j1', jobRecord.encode(jobOf()))
  agent.start()
  t.equal(jobNamed(agent.components.jobs, 'j1').group?.generation, 10)
  await agent.close()
})
