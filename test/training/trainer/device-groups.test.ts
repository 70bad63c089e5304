// starts processes
// The two-level exchange, with several trainers in this process that are connected over loopback and have pretended GPUs.

import { join } from 'node:path'
import { setImmediate, setTimeout } from 'node:timers/promises'
import t, { type Test } from 'tap'
import { CrashedError, createRng, DeadlineError, InvalidParametersError, silentLogger, systemClock } from '../../../common/index.ts'
import { openDataset } from '../../../datasets/index.ts'
import type { GroupRecord } from '../../../jobs/records.ts'
import { tcpAllreduceAvailable } from '../../../native/index.ts'
import { checkStrategy } from '../../../training/job/checks.ts'
import type { JobRecord } from '../../../training/job/records.ts'
import { answerOf } from '../../../training/platform/trusted-network.ts'
import { outOfMemoryMessage } from '../../../training/spec/failure-message.ts'
import { resolveSpec } from '../../../training/spec/spec.ts'
import {
  ABORT_GRACE_MS,
  ABORT_TIMEOUT_MS,
  LOST_MEMBER_GRACE_MS,
  OPEN_TIMEOUT_MS
} from '../../../training/trainer/loops/devices/device-group.ts'
import { DeviceGroups } from '../../../training/trainer/loops/devices/device-groups.ts'
import { Votes } from '../../../training/trainer/loops/devices/votes.ts'
import { Generation } from '../../../training/trainer/loops/generations-core.ts'
import { type SynchronousInit, SynchronousSession } from '../../../training/trainer/loops/synchronous.ts'
import { offerAnswer } from '../../../training/trainer/network/ask-peers.ts'
import { Peers } from '../../../training/trainer/network/peers.ts'
import { TrainingRun } from '../../../training/trainer/run/run.ts'
import type { Reporter } from '../../../training/trainer/session/reporter.ts'
import { ManualClock } from '../../manual-clock.ts'
import { createTrainer } from '../../mesh/bulk/hosts.ts'
import { defaults } from '../../processes/defaults.ts'
import { passes, waiting } from './grouped-engine.ts'
import { withoutFiles } from './unsaved.ts'

type Spec = Partial<JobRecord['spec']>

const SEED = 1
const root = t.testdir()
/** Each epoch has three steps of 8 samples and one of 2, in which most trainers have none. */
const base: Spec = { engine: 'grouped', model: 'softmax', data: 'digits?train=26&test=10', globalBatch: 8, epochs: 2, lr: 0.01 }
let meshes = 0

async function until(condition: () => boolean): Promise<void> {
  const deadline = AbortSignal.timeout(120_000)
  while (!condition()) await setTimeout(5, undefined, { signal: deadline })
}

/** The network of each kind of GPU slot. No machine has the address of `lost`. */
const NETWORKS = { trusted: { trustedAddress: '127.0.0.1' }, lost: { trustedAddress: '192.0.2.1' }, ib: { hasInfiniBand: true } }

/** @param slot - such as `a/gpu`, `a/cpu` or `a/trusted` */
async function openTrainer(t: Test, given: Spec, slot: string, mesh: number, lanes: boolean) {
  const [node, kind] = slot.split('/')
  const spec = resolveSpec({ ...defaults, ...base, ...given })
  const { fingerprint } = await openDataset(spec.data)
  const job: JobRecord = { job: '0123456789', spec, submitted: 0, submitter: 'n', voters: ['n'], fingerprint }
  const engines = [new URL('./grouped-engine.ts', import.meta.url).href]
  const folder = join(root, `${mesh}${node}`)
  const run = await TrainingRun.open({ job, provider: kind === 'cpu' ? 'cpu' : 'cuda', threads: 1, folder, engines })
  const { host, peer, endpoint, stop } = await createTrainer({ lanes })
  const log: string[] = []
  const restarts: Error[] = []
  const faults: Error[] = []
  const epochs: number[] = []
  const reporter = {
    event: event => event.type === 'log' && log.push(`${event.level}: ${event.message}`),
    failed: error => restarts.push(error),
    epoch: (_, committed) => epochs.push(committed),
    ...{ applied() {}, evaluation() {}, warn() {} }
  } satisfies Partial<Reporter> as unknown as Reporter
  const peers = new Peers(endpoint, peer, silentLogger)
  const clock = new ManualClock()
  const logger = { ...silentLogger, info: (message: string) => void log.push(message) }
  const reported: string[] = []
  const coordinator = { reportFault: ({ message }: Error) => void reported.push(message), reportUnreachable() {} }
  const common = { run, peers, reporter, coordinator, logger, ...withoutFiles() }
  const network = NETWORKS[kind] ?? {}
  const offer = () => offerAnswer({ libp2p: host }, '/device-groups', Promise.resolve(answerOf(network)))
  const groups = new DeviceGroups({ ...common, clock, network, askOfDeviceGroups: await offer() })
  const init: SynchronousInit = {
    ...{ ...common, clock: systemClock, random: createRng(peer), sharesMemory: false, deviceGroups: groups },
    initialState: { load: async () => run.fromSeed(), refreshBest: async () => {}, wrote() {} }
  }
  const member = { trainer: peer, node, slot: `${node}/${kind === 'cpu' ? 'cpu' : 'gpu'}:0`, endpoints: endpoint.endpoints() }
  const session = undefined as SynchronousSession | undefined
  const trainer = {
    run,
    init,
    log,
    restarts,
    faults,
    reported,
    epochs,
    member,
    clock,
    groups,
    stop,
    session,
    devices: run.engine.device.exchange!
  }
  peers.on('message', (from, message) => trainer.session?.message(from, message))
  t.teardown(async () => {
    trainer.session?.generation.end()
    await Promise.all([run.close(), stop()])
  })
  return trainer
}

type Trainer = Awaited<ReturnType<typeof openTrainer>>

function openTrainers(t: Test, slots: string, spec: Spec = {}, lanes = false): Promise<Trainer[]> {
  const mesh = meshes++
  return Promise.all(slots.split(' ').map(slot => openTrainer(t, spec, slot, mesh, lanes)))
}

/** Starts a generation from the furthest whole state, or else from step 0. A copy that was interrupted leaves a trainer without one. */
async function begin(trainers: Trainer[]): Promise<void> {
  const [best] = trainers.filter(({ run }) => run.initialised).sort((a, b) => b.run.progress.step - a.run.progress.step)
  const resume = best
    ? { ...best.run.progress, hash: await best.run.hash(), from: [best.member.trainer] }
    : { step: 0, epoch: 0, position: 0, hash: '', from: [] }
  const generation = 1 + Math.max(...trainers.map(({ session }) => session?.generation.record.generation ?? 0))
  const fixed = { job: '0123456789', algorithm: 'allreduce', founders: 2, voters: ['n'], forced: false, reason: '' }
  const record: GroupRecord = { ...fixed, generation, members: trainers.map(one => one.member), resume }
  for (const one of trainers) {
    const session = new SynchronousSession(one.init, new Generation(record, one.member.trainer), one.session)
    one.session = session
    session.begin().catch(error => session.generation.signal.aborted || one.faults.push(error))
  }
}

/** Trains to the end, and checks that all replicas are equal and close to that of a single trainer. */
async function train(t: Test, trainers: Trainer[], spec: Spec = {}): Promise<void> {
  const [alone] = await openTrainers(t, 'z/cpu', spec)
  for (const { faults } of trainers) faults.length = 0
  await Promise.all([begin(trainers), begin([alone])])
  const errors = () => trainers.flatMap(({ restarts, faults }) => [...restarts, ...faults])
  await until(() => [alone, ...trainers].every(({ run }) => run.finished) || errors().length > 0)
  t.same(errors(), [])
  t.equal(new Set(await Promise.all(trainers.map(({ run }) => run.hash()))).size, 1, 'all replicas have the same bits')
  const [own, expected] = [trainers[0], alone].map(({ run }) => run.arenas.parameters)
  const difference = own.reduce((most, value, i) => Math.max(most, Math.abs(value - expected[i])), 0)
  t.ok(difference < 1e-5, `the difference from one trainer is ${difference}`)
}

const pathsOf = (trainers: Trainer[]) => trainers.map(({ groups }) => groups.path ?? 'host').join(' ')
const never = () => new Promise<never>(() => {})

t.test('the trainers of one node copy no gradient to the host', async t => {
  const trainers = await openTrainers(t, 'a/gpu a/gpu a/gpu')
  await train(t, trainers)
  t.same(
    trainers.map(({ run }) => run.engine.device.copied!.fromDevice),
    [0, 0, 0]
  )
  t.same(
    trainers.flatMap(({ epochs }) => epochs),
    [26, 26]
  )
  t.same(trainers[0].log, ['info: 3 trainers sum their gradients through nccl'])
})

for (const lanes of [false, true]) {
  t.test(`nodes with three, two and one GPUs and a CPU exchange slices over ${lanes ? 'native connections' : 'channels'}`, async t => {
    const trainers = await openTrainers(t, 'a/gpu b/gpu a/gpu c/gpu b/gpu a/cpu a/gpu', {}, lanes)
    await train(t, trainers)
    t.equal(pathsOf(trainers), 'nccl nccl nccl host nccl host nccl')
    t.equal(trainers[0].log.includes('allreduce runs natively over encrypted data connections'), lanes && tcpAllreduceAvailable)
    const { size } = trainers[0].run.sizes
    t.equal(trainers[0].run.engine.device.copied!.fromDevice, 8 * 4 * Math.floor(size / 3), 'a trainer downloads only its slice')
    t.same(
      trainers.flatMap(({ epochs }) => epochs),
      [26, 26]
    )
  })
}

const inBuckets: Spec = { strategyOptions: { stages: 4 } }
const passesOf = ({ run }: Trainer) => passes.get(run.engine.device.copied!)!

for (const slots of ['a/gpu a/gpu a/gpu', 'a/trusted b/trusted a/trusted']) {
  t.test(`${slots} sum buckets during the pass, also with empty slices and micro-batches`, async t => {
    const spec = { ...inBuckets, accumulate: 2 }
    const trainers = await openTrainers(t, slots, spec)
    // This pass cannot end before one of its buckets has been summed.
    passesOf(trainers[0]).afterBucket = async step => {
      const { early } = passesOf(trainers[0])
      if (step === 2 && early === 0) await until(() => passesOf(trainers[0]).early > 0)
      return false
    }
    await train(t, trainers, spec)
    t.ok(passesOf(trainers[0]).early > 0)
    t.equal(waiting.size, 0)
  })
}

for (const lanes of [false, true]) {
  t.test(`nodes exchange and upload each bucket over ${lanes ? 'native connections' : 'channels'} before the pass has ended`, async t => {
    const spec = { ...inBuckets, accumulate: 2 }
    const trainers = await openTrainers(t, 'a/gpu b/gpu a/gpu b/gpu a/gpu', spec, lanes)
    const [slow, other] = trainers
    // The first bucket's last float belongs to the last member of each group.
    const valueOn = (rank: number) => trainers[rank].run.arenas.gradients[slow.run.sizes.size - 1]
    let before: number | undefined
    let hasWaited = false
    passesOf(slow).afterBucket = async step => {
      if (step === 1) before = valueOn(4)
      if (step !== 2 || hasWaited) return false
      await until(() => passesOf(other).early + passesOf(slow).early > 0 && valueOn(4) !== before && valueOn(4) === valueOn(3))
      // The first step has uploaded three of its four buckets ahead.
      await until(() => passesOf(slow).uploads > 3)
      hasWaited = true
      return false
    }
    await train(t, trainers, spec)
    t.ok(hasWaited)
    t.equal(waiting.size, 0)
  })
}

for (const slots of ['a/gpu a/gpu b/gpu b/gpu', 'a/gpu a/gpu a/gpu', 'a/trusted b/trusted a/trusted']) {
  t.test(`${slots} repeat a step if a trainer takes back its buckets`, async t => {
    const trainers = await openTrainers(t, slots, inBuckets)
    const passes = passesOf(trainers[0])
    passes.afterBucket = async step => {
      if (step === 2) await until(() => passes.early > 0)
      return step === 2
    }
    await begin(trainers)
    await until(() => trainers[0].reported.length > 0)
    t.same(trainers[0].reported, ['a script has unfrozen parameters, or changed gradients that other trainers already had'])
    t.equal(trainers[0].run.progress.step, 1)
    for (const { session } of trainers) session!.generation.end()
    await train(t, trainers, inBuckets)
  })
}

t.test('nodes with a trusted network form one group, and copy no gradient to the host', async t => {
  const trainers = await openTrainers(t, 'a/trusted b/trusted c/trusted b/trusted')
  await train(t, trainers)
  t.same(new Set(trainers.map(({ run }) => run.engine.device.copied!.fromDevice)), new Set([0]))
  t.same(trainers[0].log, ['info: 4 trainers on 3 nodes sum their gradients through nccl on the trusted network'])
  t.same(
    trainers.flatMap(({ epochs }) => epochs),
    [26, 26]
  )
})

for (const [name, slots, line] of [
  [
    'one node has no trusted network',
    'a/trusted a/trusted b/gpu b/gpu',
    /^info: .* over the mesh, because b was started without --trusted/
  ],
  ['one node has lost its address', 'a/trusted a/trusted b/lost b/lost', /^warn: .* over the mesh, because .*cannot listen on its trusted/],
  ['all have InfiniBand', 'a/ib a/ib b/ib b/ib', /^info: all nodes of this job have InfiniBand; if they are started with --trusted/]
] as const) {
  t.test(`the nodes exchange over the mesh and say why if ${name}`, async t => {
    const trainers = await openTrainers(t, slots)
    await train(t, trainers)
    t.match(trainers[0].log[0], line)
    t.match(trainers[0].log, [/./, /2 trainers sum their gradients through nccl, and each exchanges its slice/])
  })
}

t.test('a group that spans nodes and gives a wrong sum is replaced by a group on each node', async t => {
  const trainers = await openTrainers(t, 'a/trusted a/trusted b/trusted b/trusted')
  const { open } = trainers[3].devices
  trainers[3].devices.open = async group => (await open(group)).map(value => (group.invitation === undefined ? value : 0))
  await train(t, trainers)
  t.match(trainers[0].log, [
    /^warn: .* nccl failed its test on the trusted network: the devices gave a wrong sum/,
    /each exchanges its slice/
  ])
})

t.test('the survivors of a group that spans nodes abort its collective, and continue with their own state', async t => {
  const trainers = await openTrainers(t, 'a/trusted a/trusted b/trusted')
  const [dying, survivors] = [trainers[2], trainers.slice(0, 2)]
  const { allreduce } = dying.devices
  dying.devices.allreduce = contribution => (dying.run.progress.step < 2 ? allreduce(contribution) : never())
  await begin(trainers)
  await until(() => trainers.every(({ run, groups }) => run.progress.step === 2 && groups.busy) && waiting.size > 0)
  await dying.stop()
  await until(() => survivors.every(({ init }) => init.peers.channel(dying.member.trainer) === undefined))
  for (const { clock } of survivors) await clock.advance(ABORT_GRACE_MS)
  await until(() => survivors.every(({ groups }) => !groups.busy))
  for (const { run, session } of survivors) {
    t.equal(run.progress.step, 2)
    session!.generation.end()
  }
  await train(t, survivors)
})

t.test('no member applies a sum unless all have finished it, because an aborted member may have sent wrong values', async t => {
  const trainers = await openTrainers(t, 'a/trusted b/trusted')
  const [first, second] = trainers
  const { allreduce } = second.devices
  second.devices.allreduce = async contribution => {
    await allreduce(contribution)
    if (second.run.progress.step === 1 && second.reported.length === 0) throw new Error('the group was aborted')
  }
  await begin(trainers)
  await until(() => second.reported.length > 0 && !first.groups.busy)
  for (const { session } of trainers) session!.generation.end()
  await Promise.all(trainers.map(({ run }) => run.hash()))
  t.same([first.run.progress.step, second.run.progress.step], [1, 1])
  await train(t, trainers)
  t.match(
    first.log.findLast(line => line.startsWith('warn')),
    /^warn: .* over the mesh, because a sum over the trusted network has failed: the group was aborted/
  )
})

t.test('a member of a group that spans nodes restarts if its collective cannot be aborted', async t => {
  const trainers = await openTrainers(t, 'a/trusted b/trusted')
  const [stuck] = trainers
  Object.assign(stuck.devices, { allreduce: never, abort() {} })
  await begin(trainers)
  await until(() => waiting.size > 0 && stuck.groups.busy && stuck.groups.path === 'nccl')
  stuck.session!.generation.end()
  await stuck.clock.advance(ABORT_GRACE_MS + ABORT_TIMEOUT_MS)
  t.match(stuck.restarts, [{ message: /still summing gradients after its group was aborted/ }])
  waiting.clear()
})

t.test('a pass that runs out of memory is repeated at first, and later in a new generation with the same trainers', async t => {
  const trainers = await openTrainers(t, 'a/gpu a/gpu a/gpu', inBuckets)
  const [failing] = trainers
  passesOf(failing).afterBucket = async step => {
    if (step === 3) await until(() => passesOf(failing).early > 0)
    if (step === 1 || step === 3) throw new CrashedError(outOfMemoryMessage('in a test'))
    return false
  }
  await begin(trainers)
  await until(() => failing.reported.length > 0)
  t.same([failing.reported, failing.restarts], [['a step must be repeated in smaller micro-batches'], []])
  t.equal(failing.run.progress.step, 1)
  for (const { session } of trainers) session!.generation.end()
  await train(t, trainers, inBuckets)
  t.equal(waiting.size, 0)
})

t.test('a member that has left before another one began the generation is not waited for', async t => {
  const votes = new Votes('b', () => {})
  votes.receive('a', { type: 'vote', generation: 2, values: new Float32Array(0) })
  votes.begin(2, ['a', 'b'], new AbortController().signal)
  t.equal(await votes.cast(['a', 'b'], Float32Array.of(1)), undefined)
})

for (const kind of ['gpu', 'trusted']) {
  t.test(`wherever a generation of ${kind} slots ends, no trainer is left in a collective (seed ${SEED})`, async t => {
    const spec = { ...inBuckets, epochs: 40, lr: 0.001 }
    const trainers = await openTrainers(t, 'a/* a/* a/* b/* b/*'.replaceAll('*', kind), spec)
    const random = createRng(SEED)
    const turns = async (most: number) => {
      for (let turn = random.int(most); turn > 0; turn--) await setImmediate()
    }
    for (let round = 0; round < 15; round++) {
      const members = round % 2 === 0 ? trainers : trainers.slice(0, 3)
      const step = Math.max(...trainers.map(({ run }) => run.progress.step))
      await begin(members)
      // The other generations end while their groups form.
      if (round % 3 === 0) await until(() => members.some(({ run }) => run.progress.step > step || run.finished))
      await Promise.all(members.map(({ session }) => turns(60).then(() => session!.generation.end())))
      await Promise.all(members.map(({ run }) => run.hash()))
    }
    await train(t, trainers, spec)
    t.equal(waiting.size, 0)
  })
}

t.test('a node whose devices fail their test exchanges on the host and says why, and the other nodes keep their groups', async t => {
  const trainers = await openTrainers(t, 'a/gpu a/gpu b/gpu b/gpu c/gpu c/gpu')
  const { open } = trainers[1].devices
  trainers[1].devices.open = async group => (await open(group)).with(60, 0)
  trainers[2].devices.probe = () => Promise.reject(new Error('libnccl.so.2 was not found'))
  await train(t, trainers)
  t.equal(pathsOf(trainers), 'host host host host nccl nccl')
  t.match(trainers[1].log[0], /^warn: .* through the host, because nccl failed its test: the devices gave a wrong sum/)
  t.match(trainers[2].log[0], /^warn: .* through the host, because libnccl.so.2 was not found/)
})

for (const [name, slots, spec, log] of [
  ['a deterministic job', 'a/gpu a/gpu', { deterministic: true }, []],
  ['a job that asks for it', 'a/gpu a/gpu', { exchange: 'host' }, []],
  ['an engine without groups', 'a/cpu a/cpu', { exchange: 'device' }, [/^warn: .* this engine cannot sum them/]]
] satisfies [string, string, Spec, RegExp[]][]) {
  t.test(`${name} exchanges on the host`, async t => {
    const trainers = await openTrainers(t, slots, spec)
    await train(t, trainers)
    t.notMatch(pathsOf(trainers), 'nccl')
    t.equal(trainers[0].log.length, log.length + 1)
    t.match(trainers[0].log, [...log, /^allreduce runs over channels/])
  })
}

t.test('all members restart when a collective hangs', async t => {
  const trainers = await openTrainers(t, 'a/gpu a/gpu', { stepTimeout: 600_000 })
  trainers[1].devices.allreduce = never
  await begin(trainers)
  await until(() => waiting.size > 0 && trainers.every(({ groups }) => groups.busy && groups.path === 'nccl'))
  for (const { clock, restarts } of trainers) {
    await clock.advance(599_000)
    t.same(restarts, [])
    await clock.advance(1000)
    t.match(restarts, [{ name: 'CrashedError', message: /still summing gradients after 600 s/ }])
  }
  waiting.clear()
})

t.test('a member that fails restarts, and so does the one that it leaves in the collective', async t => {
  const [survivor, failing] = await openTrainers(t, 'a/gpu a/gpu')
  failing.devices.allreduce = () => Promise.reject(new InvalidParametersError('unhandled system error'))
  await begin([survivor, failing])
  await until(() => waiting.size > 0 && failing.restarts.length > 0)
  t.match(failing.restarts, [{ name: 'CrashedError', message: /unhandled system error/ }], 'the job does not fail')
  await failing.stop()
  await until(() => survivor.init.peers.channel(failing.member.trainer) === undefined)
  await survivor.clock.advance(LOST_MEMBER_GRACE_MS)
  t.match(survivor.restarts, [{ message: /when another trainer of its node was lost/ }])
  waiting.clear()
})

t.test('after a group has hung while it formed, the restarted trainers exchange on the host', async t => {
  const trainers = await openTrainers(t, 'a/gpu a/gpu a/gpu a/gpu')
  const [hanging, successors] = [trainers.slice(0, 2), trainers.slice(2)]
  hanging[1].devices.open = never
  await begin(hanging)
  await until(() => waiting.size > 0)
  await hanging[0].clock.advance(OPEN_TIMEOUT_MS)
  t.match(hanging[0].restarts, [{ message: /still forming its group after 120 s/ }])
  waiting.clear()
  await train(t, successors)
  t.match(successors[0].log, [/^warn: .* because a group of this node's devices hung or crashed while it formed/])
})

for (const [name, error, closes] of [
  ['timed out in its engine', new DeadlineError('NCCL did not connect'), true],
  ['crashed its engine', new CrashedError('the Python process ended'), false]
] as const) {
  t.test(`a group that has ${name} while it formed is not tried again`, async t => {
    const trainers = await openTrainers(t, 'a/gpu a/gpu a/gpu a/gpu')
    const [failing, successors] = [trainers.slice(0, 2), trainers.slice(2)]
    for (const { devices } of failing) {
      devices.open = () => Promise.reject(error)
      if (!closes) devices.close = () => Promise.reject(error)
    }
    await begin(failing)
    await until(() => failing.every(({ run, restarts }) => (closes ? run.finished : restarts.length > 0)))
    await train(t, successors)
    t.match(successors[0].log, [/hung or crashed while it formed/])
  })
}

t.test('--exchange device is refused with settings that need the gradients on the host', async t => {
  const conflicts: Spec[] = [{ deterministic: true }, { strategy: 'diloco' }, { strategyOptions: { codec: 'fp16' } }]
  for (const conflict of conflicts) {
    const spec = resolveSpec({ ...defaults, ...base, ...conflict })
    t.doesNotThrow(() => checkStrategy(spec))
    t.throws(() => checkStrategy({ ...spec, exchange: 'device' }), { name: 'InvalidParametersError', message: /^--exchange device cannot/ })
  }
})

t.test('the hierarchical algorithm takes a codec only where it can apply it between the nodes', async t => {
  const check = (codec: string, more: object) => () =>
    checkStrategy({ ...resolveSpec({ ...defaults, ...base }), strategyOptions: { algorithm: 'hierarchical', codec }, ...more })
  t.doesNotThrow(check('int8', { scriptArgs: [] }))
  for (const refused of [check('bf16', {}), check('top-k', { scriptArgs: [] }), check('bf16', { scriptArgs: [], worker: 'node' })]) {
    t.throws(refused, { name: 'InvalidParametersError', message: /remove the option 'algorithm'/ })
  }
})
