/** One of the two trainers of trainers.ts, which tells it when to train with whom: a trainer's own run, sessions and channels, and no mesh. */

import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { createRng, type Logger, pause, silentLogger, systemClock } from '../../common/index.ts'
import { openDataset } from '../../datasets/index.ts'
import type { GroupRecord } from '../../jobs/records.ts'
import { availableTransports } from '../../mesh/bulk/index.ts'
import { createRdmaTransport } from '../../mesh/bulk/transports/rdma/rdma.ts'
import { findFabrics } from '../../mesh/index.ts'
import type { JobRecord } from '../../training/job/records.ts'
import { resolveSpec } from '../../training/spec/spec.ts'
import { Generation } from '../../training/trainer/loops/generations-core.ts'
import { SynchronousSession } from '../../training/trainer/loops/synchronous.ts'
import { Peers } from '../../training/trainer/network/peers.ts'
import { TrainingRun } from '../../training/trainer/run/run.ts'
import type { AppliedStep, Reporter } from '../../training/trainer/session/reporter.ts'
import { createTrainer } from '../mesh/bulk/hosts.ts'
import { withoutFiles } from '../training/trainer/unsaved.ts'
import { settings } from './end.ts'

const BATCH = 2

export type Members = { peer: string; endpoints: string[] }[]
export type Fabric = 'stream' | 'rdma'
export type Resume = GroupRecord['resume']
/** The generation `lingers` does not take the last step, so that it lasts until a trainer asks for another. */
export type Order = { fabric: Fabric; generation: number; members: Members; resume?: Resume; lingers?: number }
export type Told =
  | { step: number; loss: number; kind: string }
  | { failed: string }
  | { fault: string }
  | { frozen: Resume }
  | { travels: string; at: number }

const never = new AbortController().signal
const say = (told: Told) => process.send?.(told)

async function open(fabric: Fabric) {
  // an emulated processor makes peers wait: for a device to open, for one another
  const patient = { limit: 300_000 }
  const found = 'GRADMESH_TEST_UCX_TLS' in process.env ? [createRdmaTransport(settings)] : await availableTransports(['rdma'])
  if (found.length === 0) throw new Error('there is no RDMA here')
  const transports = fabric === 'stream' ? [] : found.map(way => ({ ...way, ...patient }))
  const onTransportChange = (_peer: string, kind: string, reason?: Error) =>
    say({ travels: reason === undefined ? `exchanges by ${kind}` : `leaves it: ${reason.message}`, at: Date.now() })
  return { fabric, transports, ...(await createTrainer({ transports, onTransportChange, silenceTimeout: 600_000 })) }
}

async function serve(steps: number): Promise<void> {
  process.on('disconnect', () => process.exit(0))
  const folder = await mkdtemp(join(tmpdir(), 'gradmesh-rdma-'))
  process.on('exit', () => void rm(folder, { recursive: true }))
  const spec = resolveSpec({
    ...{ model: 'mlp?hidden=128', data: `digits?train=${steps * BATCH * 2}&test=1` },
    ...{ strategy: 'allreduce', trainers: 2, epochs: 1, batch: BATCH },
    ...{ lr: 0.01, optimizer: { name: 'sgd', momentum: 0.9 }, schedule: { policy: 'fixed' }, seed: 1 },
    ...{ onSplit: 'wait', wait: false, logEvery: 1, scaleLr: false }
  })
  const { fingerprint } = await openDataset(spec.data)
  const job: JobRecord = { job: '0123456789', spec, submitted: 0, submitter: 'n', voters: ['n'], fingerprint }
  const run = await TrainingRun.open({ job, provider: 'cpu', threads: 1, folder })
  const trainers = await Promise.all(
    (['stream', 'rdma'] as const).map(async fabric => {
      const trainer = await open(fabric)
      let session: SynchronousSession | undefined
      const peers = new Peers(trainer.endpoint, trainer.peer, silentLogger)
      peers.on('message', (from, message) => session?.message(from, message))
      peers.on('change', (peer, connected) => session?.channelChanged(peer, connected))
      const begin = (next: SynchronousSession | undefined) => {
        session?.generation.end()
        session?.close()
        session = next
      }
      return { ...trainer, peers, begin }
    })
  )
  process.on(
    'message',
    (order: Order | 'freeze') => void (order === 'freeze' ? freeze() : train(order)).catch(error => say({ failed: String(error) }))
  )
  process.send!({
    peers: trainers.map(({ fabric, peer, endpoint }) => ({ fabric, peer, endpoints: endpoint.endpoints() })),
    fabrics: (await findFabrics()).map(f => f.kind)
  })

  async function freeze(): Promise<void> {
    for (const { begin } of trainers) begin(undefined)
    say({ frozen: { ...run.progress, hash: await run.hash(), from: [trainers.find(x => x.fabric === 'rdma')!.peer] } })
  }

  async function train({ fabric, generation, members, resume, lingers }: Order): Promise<void> {
    const trainer = trainers.find(x => x.fabric === fabric)!
    const { peer: self, peers } = trainer
    const other = members.find(m => m.peer !== self)!
    const group: GroupRecord = {
      ...{ job: job.job, generation, algorithm: 'allreduce', founders: 2, voters: ['n'], forced: false, reason: '' },
      members: members.map(({ peer, endpoints }, i) => ({ trainer: peer, node: `n${i}`, slot: '0', endpoints })),
      resume: resume ?? { step: 0, epoch: 0, position: 0, hash: '', from: [] }
    }
    const reporter = {
      applied: ({ step, loss }: AppliedStep) => say({ step, loss, kind: peers.channel(other.peer)?.kind ?? 'none' }),
      failed: (error: Error) => say({ failed: error.message }),
      epoch() {},
      evaluation() {}
    } as unknown as Reporter
    const tell = (message: string) => say({ travels: message, at: Date.now() })
    const logger: Logger = { ...silentLogger, info: tell, warn: tell }
    if (resume === undefined) run.initialised = false
    for (const { begin } of trainers) begin(undefined)
    peers.allow([other.peer])
    await peers.connect([{ trainer: other.peer, endpoints: other.endpoints }], never)
    const channel = peers.channel(other.peer)!
    channel.onClose(error => console.log(`   a channel by ${fabric} ended: ${error?.message ?? 'in order'}`))
    while (resume === undefined && channel.kind !== fabric) await pause(systemClock, 100, never)
    const session = new SynchronousSession(
      {
        ...{ run, peers, reporter, logger, clock: systemClock, random: createRng(self), sharesMemory: false },
        ...withoutFiles(),
        initialState: { load: async () => run.fromSeed(), refreshBest: async () => {}, wrote() {} },
        coordinator: {
          requestGeneration: reason => say({ fault: `nobody: ${reason}` }),
          reportFault: (error, peer) => say({ fault: `${peer}: ${error.message}` }),
          reportUnreachable() {}
        }
      },
      new Generation(group, self)
    )
    if (generation === lingers) session.generation.pause.step = steps - 1
    trainer.begin(session)
    await session.begin()
  }
}

await serve(Number(process.argv[2]))
