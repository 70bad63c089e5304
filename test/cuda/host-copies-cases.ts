// The parts of host-copies.test.ts that run on a stand-in GPU.

import { fstatSync, mkdirSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { createRng, silentLogger, systemClock } from '../../common/index.ts'
import { openDataset } from '../../datasets/index.ts'
import { layers, printYaml } from '../../models/index.ts'
import { arenaOf } from '../../native/index.ts'
import type { JobRecord } from '../../training/job/records.ts'
import { modelFileName } from '../../training/names/model-file.ts'
import { resolveSpec } from '../../training/spec/spec.ts'
import { encodeGossip } from '../../training/strategies/gossip/push-sum-messages.ts'
import { AsynchronousSession } from '../../training/trainer/loops/asynchronous.ts'
import { TrainingRun } from '../../training/trainer/run/run.ts'
import type { SessionInit } from '../../training/trainer/session/session.ts'
import { defaults } from '../processes/defaults.ts'
import { withoutFiles } from '../training/trainer/unsaved.ts'
import { type Counts, ownCounts, subtract } from './stand-in.ts'

const BATCH = 4

/** Opens a run of a network with three hidden layers of `width` units. */
async function openRun(width: number, given: Partial<JobRecord['spec']>, cudaGpus = 1) {
  const network = layers('wide', [1, 28, 28])
    .innerProduct('first', { outputs: width })
    .innerProduct('second', { outputs: width })
    .innerProduct('third', { outputs: width })
    .innerProduct('scores', { outputs: 10 })
  mkdirSync('model', { recursive: true })
  writeFileSync(join('model', modelFileName('wide.yaml')), printYaml({ model: network.describe() }))
  const spec = resolveSpec({ ...defaults, model: 'wide.yaml', batch: BATCH, optimizer: { name: 'adamw' }, ...given })
  const { fingerprint } = await openDataset(spec.data)
  const job: JobRecord = { job: '0123456789', spec, submitted: 0, submitter: 'n', voters: ['n'], fingerprint }
  return await TrainingRun.open({ job, provider: 'cuda', cudaGpus, threads: 1, folder: '.' })
}

function allocatedBytes({ buffer }: Float32Array): number {
  return 512 * fstatSync(arenaOf(buffer)!.share().descriptor).blocks
}

/** Runs the asynchronous loop with a scripted peer, and counts from the start of one step to that of the next. */
export async function copiesOfGossip() {
  const run = await openRun(1000, { strategy: 'gossip', trainers: 2 })
  const peers = {
    ...{ self: 'self', allow() {}, dial() {}, async connect() {}, send() {}, bytesSent: () => 0 },
    channel: () => ({ async send() {}, async receive() {}, cancel() {} })
  }
  const failure = Promise.withResolvers<never>()
  const reporter = { applied() {}, failed: failure.reject }
  const initialState = { load: async () => run.fromSeed() }
  const init = { run, peers, reporter, ...withoutFiles(), initialState, random: createRng(1), logger: silentLogger, clock: systemClock }
  const session = new AsynchronousSession(init as unknown as SessionInit, ['self'])
  const fromPeer = (message: Parameters<typeof encodeGossip>[0]) =>
    session.message('peer', { type: 'strategy', generation: 1, body: encodeGossip(message) })
  // A trainer sends no share while its last one is not acknowledged.
  const script: Record<number, () => void> = {
    4: () => fromPeer({ type: 'ack', share: 1 }),
    6: () => fromPeer({ type: 'ack', share: 2 }),
    7: () => {
      fromPeer({ type: 'ack', share: 3 })
      fromPeer({ type: 'offer', share: 1, attempt: 0, weight: 0.25, clock: 6, mean: 0.5 })
    }
  }
  const counts: Counts[] = []
  const done = Promise.withResolvers<void>()
  const compute = run.compute.bind(run)
  run.compute = async (batch, options) => {
    await run.device.idle()
    const step = run.progress.step + 1
    counts[step] = ownCounts()
    if (step === 8) done.resolve()
    script[step]?.()
    const outcome = await compute(batch, options)
    // The stand-in's kernels compute nothing, and a step without labels would not be applied.
    run.arenas.gradients.set([1, BATCH, 0, BATCH], run.sizes.size)
    return outcome
  }
  await session.begin()
  const { gradients, optimizer } = run.arenas
  session.peers([{ trainer: 'peer', endpoints: [] }], 0)
  await Promise.race([done.promise, failure.promise])
  session.end()
  const during = (step: number) => subtract(counts[step + 1], counts[step])
  const [local, send, merge] = [during(3), during(4), during(7)]
  const allocated = { gradients: allocatedBytes(gradients), optimizer: allocatedBytes(optimizer) }
  return { modelBytes: 4 * run.sizes.size, batchBytes: BATCH * (4 * 28 * 28 + 4), local, send, merge, allocated }
}

export async function memoryOfRun() {
  const buckets: Record<string, number> = {}
  const width = 2500
  const without = { one: { exchange: 'host' }, nccl: { trainers: 2 } } as const
  for (const [name, spec] of Object.entries(without)) {
    const run = await openRun(width, spec, 2)
    buckets[name] = run.sizes.buckets.length
    await run.close()
  }
  const run = await openRun(width, { trainers: 2 })
  buckets['several'] = run.sizes.buckets.length
  const read = () => run.batches.read({ epoch: 0, start: 0, end: BATCH })
  run.device.localGradients = true
  await run.compute(await read())
  const memory = () => {
    const pins = Object.entries(ownCounts().calls).filter(([name]) => name.includes('HostRegister'))
    return { bytes: allocatedBytes(run.arenas.gradients), pins: pins.reduce((sum, [, count]) => sum + count, 0) }
  }
  const kept = memory()
  run.device.localGradients = false
  let ready = 0
  for (let step = 0; step < 2; step++) await run.compute(await read(), { onReady: () => ready++ })
  return { buckets, ready, kept, crossed: memory(), bytes: run.arenas.gradients.byteLength }
}
