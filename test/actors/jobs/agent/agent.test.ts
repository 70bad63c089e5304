// Tests which jobs a node remembers. The fake mesh has only records.
import { mkdirSync, readdirSync } from 'node:fs'
import { join } from 'node:path'
import { encode } from 'cborg'
import t, { type Test } from 'tap'
import { NodeAgent } from '../../../../actors/jobs/agent/agent.ts'
import { ended } from '../../../../actors/jobs/agent/completion.ts'
import { jobNamed } from '../../../../actors/jobs/agent/local-job.ts'
import { submitJob } from '../../../../actors/jobs/agent/submission.ts'
import { groupRecord } from '../../../../actors/jobs/records.ts'
import type { Runtime } from '../../../../actors/runtime/index.ts'
import { jobRecord } from '../../../../actors/training/job/records.ts'
import { OverloadedError, silentLogger, systemClock } from '../../../../common/index.ts'
import type { Mesh, MeshRecord } from '../../../../mesh/index.ts'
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
  decided = new Map<string, Uint8Array>()
) {
  const known = new Map<string, MeshRecord>()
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
    get: (kind: string, key: string) => known.get(`${kind} ${key}`),
    list: (kind: string) => [...known.values()].filter(r => r.kind === kind)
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
  const mesh = {
    peer: 'a',
    alive: () => ['a'],
    members: () => [],
    capabilities: () => undefined,
    handleStream: none,
    onBlackHole: none,
    records,
    agreement
  }
  const runtime = { register: none, owner: () => 'b', deactivate: async () => {}, close: async () => {}, at: () => ({ call }) }
  const stateDir = t.testdir()
  const agent = new NodeAgent({
    mesh: mesh as unknown as Mesh,
    runtime: runtime as unknown as Runtime,
    logger: silentLogger,
    clock: systemClock,
    folder: join(stateDir, 'jobs'),
    kinds: [{ ...training, prepare }]
  })
  return { agent, records, stateDir }
}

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

t.test('a job that the mesh rejects leaves no files', async t => {
  const { agent, records, stateDir } = world(t)
  records.put = () => {
    throw new OverloadedError('this mesh is full')
  }
  await t.rejects(submitJob(agent.components, queued), { name: 'OverloadedError' })
  t.same(readdirSync(join(stateDir, 'jobs')), [])
})

t.test('a node keeps the last 50 ended jobs with their folders, and those that another job depends on', async t => {
  const { agent, records, stateDir } = world(t)
  agent.start()
  t.teardown(() => agent.close())
  const learn = (job: string, spec = {}) => records.put('job', job, jobRecord.encode({ ...jobOf(spec), job }))
  const end = (job: string, finished: number) => records.put('job-control', `${job}/result`, encode({ ...ended('done', ''), finished }))
  learn('next', { after: [{ job: 'old0', exit: 'done' }] })
  for (let i = 0; i < 52; i++) {
    learn(`old${i}`)
    end(`old${i}`, i)
  }
  const folders = () => readdirSync(join(stateDir, 'jobs')).length
  const lasting = (kind: string) =>
    records
      .list(kind)
      .filter(r => r.expiry > Date.now() + 4_000_000)
      .map(r => r.key)
  // The expiry of the job's records is the last step.
  for (let i = 0; i < 1000 && lasting('job').includes('old1'); i++) await new Promise(resolve => setTimeout(resolve, 10))
  t.equal(folders(), 52)
  t.throws(() => jobNamed(agent.components.jobs, 'old1'), { name: 'NotFoundError' })
  t.equal(jobNamed(agent.components.jobs, 'old0').result?.state, 'done')
  learn('late', { after: [{ job: 'old1', exit: 'done' }] })
  t.equal(jobNamed(agent.components.jobs, 'old1').result?.state, 'done', 'what the mesh still knows of it is learnt again')
  t.notOk(lasting('job').includes('old1'), 'but that goes soon: it would fill the mesh')
  t.notOk(lasting('job-control').includes('old1/result'))
  t.equal(lasting('job').length, 53)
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
