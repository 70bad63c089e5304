// starts processes
// Two trainers whose backward pass runs in stages: what of it is exchanged early changes no bit of the model.

import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { createRng, silentLogger, systemClock } from '../../../common/index.ts'
import { openDataset } from '../../../datasets/index.ts'
import type { GroupRecord } from '../../../jobs/records.ts'
import type { JobRecord } from '../../../training/job/records.ts'
import { resolveSpec } from '../../../training/spec/spec.ts'
import { Generation } from '../../../training/trainer/loops/generations-core.ts'
import { type SynchronousInit, SynchronousSession } from '../../../training/trainer/loops/synchronous.ts'
import { Peers } from '../../../training/trainer/network/peers.ts'
import { TrainingRun } from '../../../training/trainer/run/run.ts'
import type { AppliedStep, Reporter } from '../../../training/trainer/session/reporter.ts'
import { createTrainer, until } from '../../mesh/bulk/hosts.ts'
import { defaults } from '../../processes/embedded.ts'
import { withoutFiles } from './unsaved.ts'

const STEPS = 4
const BATCH = 8
const SAMPLES = STEPS * BATCH * 2

interface Way {
  stages: number
  sharesMemory: boolean
  /** The last stage ends only when bytes of the first one's gradients have left. */
  held?: boolean
  /** One trainer leaves the last sample of each of its shares out. */
  skipsSample?: boolean
  model?: string
  strategy?: string
  /** The default is `{ stages }`. */
  options?: JobRecord['spec']['strategyOptions']
}

interface Trained {
  hashes: string[]
  /** For how long the exchange was ahead in each step. */
  ahead: number[]
  /** Samples of the epoch, as it was told. */
  committed: number
  /** The samples of the whole run, according to each trainer. */
  totals: number[]
  warnings: string[]
}

/** Trains the {@link STEPS} steps of an epoch in this process. */
async function train(t: Test, way: Way): Promise<Trained> {
  const { stages, sharesMemory, held = false, skipsSample = false, strategy = 'allreduce', options = { stages } } = way
  const { model = defaults.model } = way
  const pair = await Promise.all([createTrainer(), createTrainer()])
  const folder = await mkdtemp(join(tmpdir(), 'gradmesh-stages-'))
  const spec = resolveSpec({
    ...defaults,
    data: `digits?train=${SAMPLES}&test=20`,
    trainers: 2,
    batch: BATCH,
    model,
    strategy,
    strategyOptions: options
  })
  const { fingerprint } = await openDataset(spec.data)
  const job: JobRecord = { job: '0123456789', spec, submitted: 0, submitter: 'n', voters: ['n'], fingerprint }
  const trainers = pair.toSorted((a, b) => (a.peer < b.peer ? -1 : 1))
  const group: GroupRecord = {
    ...{ job: job.job, generation: 1, algorithm: strategy, founders: 2, voters: ['n'], forced: false, reason: '' },
    members: trainers.map(({ peer, endpoint }, i) => ({ trainer: peer, node: `n${i}`, slot: '0', endpoints: endpoint.endpoints() })),
    resume: { step: 0, epoch: 0, position: 0, hash: '', from: [] }
  }
  const ahead: number[] = []
  const told: number[] = []
  const warnings: string[] = []
  // Both runs are opened first. The test endpoints admit any peer, and messages on a channel that opens before its Peers exists are lost.
  const runs = await Promise.all(
    trainers.map(({ peer }) => TrainingRun.open({ job, provider: 'cpu', threads: 1, folder: join(folder, peer) }))
  )
  const ran = await Promise.all(
    trainers.map(async ({ peer: self, endpoint }, rank) => {
      const run = runs[rank]!
      const done = Promise.withResolvers<void>()
      const peers = new Peers(endpoint, self, silentLogger)
      peers.on('message', (from, message) => session.message(from, message))
      if (skipsSample && (self === group.members[1]!.trainer || 'backup-workers' in options)) {
        const read = run.batches.read.bind(run.batches)
        run.batches.read = slice => read({ ...slice, end: slice.end - 1 })
      }
      const { forwardBackward } = run.engine
      if (held) {
        run.engine.forwardBackward = async (batch, options) => {
          const sent = () => peers.bytesSent(group.members.map(m => m.trainer))
          const before = sent()
          const outcome = await forwardBackward(batch, options)
          await until(() => sent() > before + 4000)
          return outcome
        }
      }
      const reporter = {
        applied({ aheadMs }: AppliedStep) {
          ahead.push(aheadMs!)
          if (run.finished) done.resolve()
        },
        warn: (message: string) => warnings.push(message),
        failed: done.reject,
        epoch: (_: number, committed: number) => told.push(committed),
        evaluation() {}
      } as unknown as Reporter
      const init: SynchronousInit = {
        ...{ run, peers, reporter, sharesMemory, logger: silentLogger, clock: systemClock, random: createRng(self) },
        ...withoutFiles(),
        initialState: { load: async () => run.fromSeed(), refreshBest: async () => {}, wrote() {} },
        coordinator: { reportFault: done.reject, reportUnreachable() {} }
      }
      const session: SynchronousSession = new SynchronousSession(init, new Generation(group, self))
      await session.begin()
      await done.promise
      return { run, session, init }
    })
  )
  // The last round is committed after its last step.
  await until(() => told.length > 0 && ran.every(({ run }) => run.progress.counted !== undefined))
  const hashes = await Promise.all(ran.map(({ run }) => run.hash()))
  const totals = ran.map(({ run }) => run.samples)
  for (const { session } of ran) session.generation.end()
  for (const { session, init } of ran) {
    const next = new SynchronousSession(init, new Generation({ ...group, generation: 2 }, init.peers.self), session)
    t.equal(next.plan.state, session.plan.state, 'the next generation goes on with what the strategy knows')
    t.not(new SynchronousSession(init, new Generation(group, init.peers.self)).plan.state, session.plan.state)
  }
  for (const { run } of ran) await run.close()
  await Promise.all(pair.map(trainer => trainer.stop()))
  await rm(folder, { recursive: true, force: true })
  t.equal(ahead.length, 2 * ran[0]!.run.progress.step)
  return { hashes, ahead, committed: told[0]!, totals, warnings }
}

t.test('the model after some steps is that of one stage bit for bit, over streams and in shared memory', async t => {
  const { hashes, ahead } = await train(t, { stages: 1, sharesMemory: false })
  t.equal(hashes[0], hashes[1])
  t.ok(ahead.every(ms => ms === 0))
  for (const way of [
    { stages: 3, sharesMemory: false, held: true },
    { stages: 3, sharesMemory: true }
  ]) {
    const cut = await train(t, way)
    t.same(cut.hashes, hashes, JSON.stringify(way))
    t.ok(
      cut.ahead.every(ms => ms > 0),
      'the exchange begins before the last stage ends'
    )
    t.equal(cut.committed, SAMPLES)
  }
})

const small = { stages: 1, sharesMemory: false, model: 'mlp?hidden=8' }

t.test('every synchronous strategy reports the samples behind its updates, not those that were assigned', async t => {
  const cases: [strategy: string, options: NonNullable<Way['options']>, lost?: number][] = [
    ['allreduce', {}],
    ['allreduce', { codec: 'top-k:0.1' }],
    ['allreduce', { codec: 'powersgd' }],
    ['allreduce', { aggregate: 'median' }],
    // Either trainer may be the one that counts, so both lose a sample, and there are twice as many steps.
    ['allreduce', { 'backup-workers': 1 }, 2 * STEPS],
    ['local-sgd', { h: 3, 'average-optimizer': true }],
    ['bmuf', { h: 3, codec: 'int8' }],
    ['slowmo', { h: 3, aggregate: 'median' }],
    ['diloco', {}]
  ]
  for (const [strategy, options, lost = STEPS] of cases) {
    const { committed, totals, warnings } = await train(t, { ...small, skipsSample: true, strategy, options })
    const applied = SAMPLES - lost
    const warning = `epoch 1 applied ${applied} samples, but the training set has ${SAMPLES}`
    t.same([committed, ...totals, ...warnings], [applied, applied, applied, warning], `${strategy} ${JSON.stringify(options)}`)
  }
})
