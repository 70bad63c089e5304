import t from 'tap'
import { createRng, NoQuorumError, silentLogger, systemClock } from '../../../common/index.ts'
import type { LocalJob } from '../../../jobs/agent/local-job.ts'
import { JobVoters } from '../../../jobs/agent/voters.ts'
import { type CoordinatorComponents, JobCoordinator } from '../../../jobs/coordinator/coordinator.ts'
import type { Share } from '../../../jobs/coordinator/state.ts'
import { type GroupRecord, groupRecord, type Heartbeat, type Start, voterReport } from '../../../jobs/records.ts'
import { encodeAgreement } from '../../../mesh/agreement/codec.ts'
import { type Agreement, createAgreement, type ProposeOptions } from '../../../mesh/agreement/index.ts'
import { groupOf } from '../../../mesh/agreement/state.ts'
import { jobOf, memberOn, tableOf, training } from '../../training/job/jobs.ts'

const unused = (): never => {
  throw new Error('an asynchronous job asks for no agreement')
}

interface Environment {
  self?: string
  alive?: string[]
  left?: string[]
  /** The node whose disk is full. */
  full?: string
  share?: Share
  /** The job's group. A job without one is asynchronous. */
  group?: GroupRecord
  agreement?: Pick<Agreement, 'propose' | 'learn' | 'decided'>
  resumePoint?(): Promise<Start>
}

/** Creates a job's coordinator on a fake node whose clock the test advances. */
function world(trainers: number, own: Environment = {}) {
  let now = 0
  const told: string[] = []
  const logged: string[] = []
  const dismissed: { slot: string; leaves: boolean; resolve(): void }[] = []
  const timers = new Set<{ at: number; callback: () => void }>()
  const record = jobOf({ strategy: own.group === undefined ? 'gossip' : 'allreduce', trainers })
  const job = { record, outline: training.describe(record), group: own.group, workers: new Map() } as unknown as LocalJob
  delete job.outline.generations?.mayBranch
  Object.assign(job, { lineage: [], isOnBranch: () => true, kind: training, journal: { read: () => [] } })
  job.add = event => void (event.type === 'log' ? logged.push(event.message) : told.push(event.type))
  const call = async (method: string, request: { slot: string; leaves: boolean }) => {
    if (method === 'dismiss') await new Promise<void>(resolve => dismissed.push({ ...request, resolve }))
  }
  const share = () => ({ slots: ['a', 'b'].slice(0, trainers).map(node => ({ node, device: 'cpu:0', free: false })), fit: [] })
  const node = {
    clock: {
      now: () => now,
      setTimer(delay: number, callback: () => void) {
        const timer = { at: now + delay, callback }
        timers.add(timer)
        return () => timers.delete(timer)
      }
    },
    logger: silentLogger,
    jobs: tableOf(job),
    mesh: {
      peer: own.self ?? 'a',
      agreement: own.agreement ?? { propose: unused, learn: unused, decided: unused },
      alive: () => own.alive ?? ['a', 'b'],
      members: () => (own.left ?? []).map(peer => ({ peer, state: 'left' })),
      missing: () => [],
      records: { get: () => undefined },
      capabilities: (peer: string) => (peer === own.full ? { labels: {}, storageFault: 'the disk is full' } : undefined),
      hostName: (peer: string) => `host-${peer}`
    },
    runtime: { at: () => ({ call }), voters: () => [] },
    queue: { share: () => own.share ?? share() },
    completion: { fail: () => told.push('failed'), checkpoint: async () => undefined },
    files: { beginning: own.resumePoint ?? (async () => ({ step: 10, epoch: 1, position: 0, checkpoint: '00000010' })) }
  } as unknown as CoordinatorComponents & ConstructorParameters<typeof JobVoters>[0]
  const voters = new JobVoters(node)
  const actor = new JobCoordinator(job, { ...node, voters })
  return {
    voters,
    actor,
    job,
    told,
    logged,
    dismissed,
    shrink: (to: number) => {
      trainers = to
    },
    async pass(ms: number) {
      now += ms
      for (const timer of [...timers]) {
        if (timer.at > now) continue
        timers.delete(timer)
        timer.callback()
      }
      await new Promise(resolve => setImmediate(resolve))
    },
    heartbeat: (
      node: string,
      suffix: string,
      { step = 0, ...state }: Pick<Heartbeat, 'ready' | 'generation' | 'version' | 'work' | 'score'> & { step?: number }
    ) => actor.heartbeat({ member: memberOn(node, suffix), progress: { step, epoch: 0, position: 0 }, ...state })
  }
}

t.test('a trainer that is not ready gets no list of initial trainers, because it could name dead ones', async t => {
  const { actor, pass, heartbeat } = world(1)
  await actor.begin()
  await pass(2000)
  heartbeat('a', '', { ready: true, generation: 0 })
  await pass(100)
  t.match(heartbeat('a', '', { ready: true, generation: 0 }), { founders: ['t-a'], checkpoint: '00000010' })
  t.match(heartbeat('a', '', { ready: true, generation: 1 }), { founders: ['t-a'] })
  actor.gone('t-a')
  t.same(heartbeat('a', '2', { ready: false, generation: 0 }), {})
  heartbeat('a', '2', { ready: true, generation: 0 })
  await pass(100)
  t.match(heartbeat('a', '2', { ready: true, generation: 0 }), { founders: ['t-a2'], checkpoint: '00000010' })
  actor.end()
})

t.test('the metrics of a job combine all trainers, and its accuracy outlives the trainer that reported it', async t => {
  const { actor, pass, heartbeat } = world(2)
  await actor.begin()
  await pass(2000)
  const state = { ready: true, generation: 1 }
  heartbeat('a', '', { ...state, work: { samples: 640, loss: 1, samplesPerSecond: 100 } })
  heartbeat('b', '', { ...state, work: { samples: 656, loss: 2, samplesPerSecond: 50 }, score: { step: 10, accuracy: 0.75 } })
  t.match(actor.status(), { samples: 656, loss: 1.5, samplesPerSecond: 150, accuracy: 0.75 })
  actor.gone('t-b')
  t.match(actor.status(), { samples: 640, loss: 1, samplesPerSecond: 100, accuracy: 0.75 })
  actor.end()
})

t.test('a stopping trainer stays listed until its node confirms that it has exited', async t => {
  const { actor, pass, heartbeat, dismissed, shrink } = world(2)
  await actor.begin()
  await pass(2000)
  const state = { ready: true, generation: 1 }
  for (const node of ['a', 'b']) heartbeat(node, '', state)
  await pass(1000)
  shrink(1)
  for (const node of ['a', 'b']) heartbeat(node, '', state)
  await pass(100)
  t.match(dismissed, [{ slot: 'b/cpu:0', leaves: true }])
  t.equal(heartbeat('a', '', state).peers?.length, 2)
  dismissed[0]!.resolve()
  await pass(100)
  t.equal(heartbeat('a', '', state).peers?.length, 1)
  actor.end()
})

t.test('a trainer whose start has overtaken a preemption is stopped too, so that its device becomes free', async t => {
  const own = { share: { slots: ['a', 'b'].map(node => ({ node, device: 'cpu:0', free: true })), fit: [] } }
  const { actor, pass, heartbeat, dismissed } = world(2, own)
  const state = { ready: false, generation: 0 }
  await actor.begin()
  await pass(2000)
  own.share = { slots: [], fit: [] }
  await pass(100)
  const [a, b] = dismissed.splice(0)
  // Node b was still fetching the job's inputs, so it had no worker to stop.
  b.resolve()
  heartbeat('b', '', state)
  a.resolve()
  for (let i = 0; i < 10; i++) {
    await pass(500)
    heartbeat('b', '', state)
  }
  t.same(
    dismissed.map(({ slot }) => slot),
    ['b/cpu:0']
  )
  actor.end()
})

t.test('the list of trainers is sent when it has changed, and not with every heartbeat reply', async t => {
  const { actor, pass, heartbeat } = world(2)
  await actor.begin()
  await pass(2000)
  const state = { ready: true, generation: 1 }
  for (const node of ['a', 'b']) heartbeat(node, '', state)
  await pass(1000)
  heartbeat('a', '', state)
  await pass(100)
  const told = heartbeat('a', '', state)
  t.match(told, { version: String, peers: [{ trainer: 't-a' }, { trainer: 't-b' }] })
  const knows = { ...state, version: told.version! }
  t.same(heartbeat('a', '', { ...knows, step: 7 }), { version: told.version, step: 7 })
  t.same(heartbeat('b', '', knows), { version: told.version, step: 7 })
  actor.gone('t-b')
  const news = heartbeat('a', '', knows)
  t.match(news, { founders: [], peers: [{ trainer: 't-a' }] })
  t.not(news.version, told.version)
  const successor = world(2)
  await successor.actor.begin()
  for (const node of ['b', 'a']) successor.heartbeat(node, '', state)
  await successor.pass(2000)
  successor.heartbeat('a', '', state)
  await successor.pass(100)
  t.same(successor.heartbeat('b', '', knows), { version: told.version, step: 0 }, 'nor when another node has taken the job over')
  actor.end()
  successor.actor.end()
})

t.test('joining trainers restart from the last checkpoint if all trainers with the state have died', async t => {
  const { actor, pass, heartbeat } = world(2)
  await actor.begin()
  await pass(2000)
  for (const node of ['a', 'b']) heartbeat(node, '', { ready: true, generation: 0 })
  await pass(100)
  for (const node of ['a', 'b']) heartbeat(node, '', { ready: true, generation: 1, step: 40 })
  actor.gone('t-b')
  t.match(heartbeat('b', '2', { ready: true, generation: 0 }), { founders: ['t-a', 't-b'], step: 40 }, 'it joins where a is')
  actor.gone('t-a')
  t.match(heartbeat('b', '2', { ready: true, generation: 0 }), { founders: ['t-a', 't-b'] }, 'there are fewer than the job begins with')
  heartbeat('a', '2', { ready: true, generation: 0 })
  await pass(100)
  t.match(heartbeat('b', '2', { ready: true, generation: 0 }), { founders: ['t-a2', 't-b2'], checkpoint: '00000010' })
  actor.end()
})

t.test('a new coordinator lists its trainers only after those with the state have had time to send a heartbeat', async t => {
  const { actor, pass, heartbeat } = world(2)
  await actor.begin()
  t.equal(actor.trainers, undefined)
  heartbeat('a', '', { ready: true, generation: 0 })
  await pass(2000)
  t.equal(actor.trainers, undefined, 'only one that has just been started is known')
  heartbeat('b', '', { ready: true, generation: 1, step: 40 })
  t.same(actor.trainers, [memberOn('a'), memberOn('b')])
  actor.end()
  const left = world(2)
  await left.actor.begin()
  await left.pass(10_000)
  t.same(left.actor.trainers, [], 'no trainer is awaited forever')
  left.actor.end()
})

t.test('a job reports no events after it has failed', async t => {
  const { actor, pass, told } = world(1)
  await actor.begin()
  actor.reportIneligible('a/cpu:0', 'out of memory')
  await pass(2000)
  t.same(told, ['failed'])
})

const grouped = (more: Partial<GroupRecord> = {}): GroupRecord => ({
  job: 'j1',
  generation: 1,
  members: [memberOn('a'), memberOn('b')],
  voters: ['a', 'b'],
  algorithm: 'allreduce',
  founders: 2,
  resume: { step: 40, epoch: 0, position: 0, hash: 'h', from: ['t-a'] },
  forced: false,
  reason: '',
  ...more
})

t.test('a trainer that has yet to copy the state is not listed as a member', async t => {
  const group = grouped()
  const agreement = { propose: unused, learn: async () => undefined, decided: unused }
  const { actor, pass, heartbeat } = world(2, { group, agreement })
  await actor.begin()
  heartbeat('a', '', { ready: true, generation: 1, step: 38 })
  heartbeat('b', '', { ready: true, generation: 1 })
  await pass(100)
  t.same(actor.status().members, [{ trainer: 't-a', peer: 'a' }])
  heartbeat('b', '', { ready: true, generation: 1, step: 40 })
  t.equal(actor.status().members.length, 2)
  actor.end()
})

t.test('a vote that a departed node had started does not block the next generation', async t => {
  const store = { load: () => [], persist: async () => {} }
  const agreement = await createAgreement({ self: 'b', ports: { clock: systemClock, random: createRng('b'), send: () => {}, store } })
  const value = groupRecord.encode(grouped({ generation: 2, members: [memberOn('b')] }))
  const ballot = { round: 1, peer: 'a', nonce: 1 }
  agreement.receive('a', encodeAgreement({ kind: 'accept', key: 'job/j1/2', ballot, group: groupOf(['a', 'b']), value }))
  const group = grouped()
  const { job, actor, pass, heartbeat } = world(2, {
    self: 'b',
    alive: ['b'],
    left: ['a'],
    group,
    agreement: { propose: (key, options) => agreement.propose(key, options), learn: async () => undefined, decided: unused }
  })
  await actor.begin()
  heartbeat('b', '', { ready: true, generation: 1, step: 40 })
  await pass(2000)
  await pass(0)
  t.match(job.group, { generation: 2, members: [{ trainer: 't-b' }] })
  actor.end()
  await agreement.stop()
})

t.test('a node that is about to stop does not become a voter', async t => {
  const asked: GroupRecord[] = []
  const group = grouped({ resume: { step: 40, epoch: 0, position: 0, hash: 'h', from: ['t-a', 't-b'] } })
  const state = { trainer: 't-a', generation: 1, initialised: true, hash: 'h', progress: { step: 40, epoch: 0, position: 0 } }
  const propose = async (_key: string, { choose }: ProposeOptions): Promise<never> => {
    asked.push(groupRecord.decode(await choose([{ peer: 'a', report: voterReport.encode({ trainers: [state] }) }])))
    throw new Error('enough is known')
  }
  const { actor, pass, heartbeat } = world(2, { group, agreement: { propose, learn: async () => undefined, decided: unused } })
  await actor.begin()
  for (const node of ['a', 'b']) heartbeat(node, '', { ready: true, generation: 1, step: 40 })
  await pass(2000)
  actor.gone('t-b', undefined, true)
  await pass(0)
  t.match(asked[0], { members: [{ trainer: 't-a' }], voters: ['a'] })
  actor.end()
})

t.test('a third node gets its vote within two seconds, unless its own trainer is about to bring it', async t => {
  for (const nodes of ['ab', 'abc']) {
    const { job, voters, pass } = world(2, { group: grouped(), alive: [...'abc'] })
    let votes = 0
    const usage = { slots: [...nodes].map(node => `${node}/cpu:0`) }
    Object.assign(job, { coordinator: { usage, status: () => ({ state: 'running' }), regroupBetweenSteps: () => ++votes } })
    voters.renew(job)
    await pass(2000)
    voters.renew(job)
    t.equal(votes, nodes === 'ab' ? 1 : 0)
  }
})

t.test('a job without a quorum names the voter that cannot write', async t => {
  const propose = () => Promise.reject(new NoQuorumError('too few voters answered'))
  const agreement = { propose, learn: async () => undefined, decided: unused }
  const { actor, pass, heartbeat } = world(2, { group: grouped({}), agreement, full: 'b' })
  await actor.begin()
  for (const node of ['a', 'b']) heartbeat(node, '', { ready: true, generation: 1, step: 40 })
  await pass(2000)
  actor.gone('t-b')
  await pass(0)
  t.match(actor.status().message, /^host-b cannot write to its state folder: the disk is full; 2 of 2 voters must agree/)
  actor.end()
})

t.test('live nodes replace the voters if all of them have left', async t => {
  const asked: string[][] = []
  const group = grouped({ members: [memberOn('a')], voters: ['a'] })
  const propose = async (_key: string, options: { voters: readonly string[] }): Promise<never> => {
    asked.push([...options.voters])
    throw new Error('enough is known')
  }
  const { actor, pass, heartbeat } = world(1, {
    self: 'b',
    alive: ['b'],
    left: ['a'],
    share: { slots: [{ node: 'b', device: 'cpu:0', free: false }], fit: [] },
    group,
    agreement: { propose, learn: async () => undefined, decided: unused }
  })
  await actor.begin()
  heartbeat('b', '', { ready: true, generation: 0 })
  await pass(2000)
  heartbeat('b', '', { ready: true, generation: 0 })
  await pass(1000)
  t.same(asked[0], ['b'])
  actor.end()
})

t.test('trainers wait while the starting point is unknown, and that is logged once', async t => {
  let tries = 0
  const resumePoint = async () => {
    if (++tries < 4) throw new Error('waits for node b')
    return { step: 20, epoch: 1, position: 0, checkpoint: '00000020' }
  }
  const { actor, pass, heartbeat, logged } = world(1, { resumePoint })
  await actor.begin()
  await pass(2000)
  for (; tries < 4; await pass(100)) t.same(heartbeat('a', '', { ready: true, generation: 0 }), {})
  t.match(heartbeat('a', '', { ready: true, generation: 0 }), { founders: ['t-a'], checkpoint: '00000020' })
  t.same(logged, ['the job cannot start yet: waits for node b'])
  actor.end()
})
