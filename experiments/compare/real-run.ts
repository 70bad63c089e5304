import { isDivergence, isFinal, type JobEvent, type JobSpec, type NodeService } from '../../actors/training/service-types.ts'
import { GradmeshError, InvalidParametersError } from '../../common/index.ts'
import { openDataset } from '../../datasets/index.ts'
import { parseDelay } from '../simulator/index.ts'
import type { Outcome } from './pool.ts'
import { Tally } from './tally.ts'
import { throttle } from './throttle.ts'
import type { RunResult, RunSpec } from './types.ts'

export interface RealRunInit {
  spec: RunSpec
  versions: RunResult['versions']
  /** What the run is timed on. */
  machine: string
  /** A fresh mesh of so many trainers, each a process of its own. */
  start(options: { trainers: number; signal: AbortSignal }): Promise<NodeService>
  signal: AbortSignal
}

/** One run on processes of this machine, through the same service as `mesh train`. A run that fails says so, and does not throw. */
export async function realRun(init: RealRunInit): Promise<Outcome> {
  const { spec, signal } = init
  try {
    const job = await jobOf(spec, signal)
    const node = await init.start({ trainers: spec.trainers, signal })
    try {
      return await follow(node, job, init)
    } finally {
      await node.close()
    }
  } catch (error) {
    signal.throwIfAborted()
    return { error: error instanceof Error ? error.message : String(error) }
  }
}

/**
 * What all real runs of a comparison train on, so that no contestant has GPUs and another CPUs: what a mesh of its largest one is given.
 *
 * @param trainers - of that one
 */
export async function deviceFor(trainers: number, start: RealRunInit['start'], signal: AbortSignal): Promise<'gpu' | 'cpu'> {
  const node = await start({ trainers, signal })
  try {
    return (await node.status({ signal })).devices[0]!.kind
  } finally {
    await node.close()
  }
}

/** The job that `mesh train` would submit. @throws InvalidParametersError for what only a simulation can do */
export async function jobOf(spec: RunSpec, signal: AbortSignal): Promise<JobSpec> {
  if (spec.churn !== undefined) throw new InvalidParametersError('churn is simulated only; leave it away in real runs')
  if (spec.links !== undefined) throw new InvalidParametersError('links are simulated only; leave them away in real runs')
  const { count } = (await openDataset(spec.data, { signal })).train
  // What is held out for tuning makes its epochs shorter.
  if (spec.samples % count !== 0 && spec.purpose === 'run') {
    throw new InvalidParametersError(
      `real runs go over whole epochs: samples must be a multiple of the data's ${count}, not ${spec.samples}`
    )
  }
  return {
    model: spec.model,
    data: spec.data,
    strategy: spec.strategy,
    strategyOptions: spec.options,
    trainers: spec.trainers,
    epochs: Math.max(1, Math.round(spec.samples / count)),
    // steps are those of one trainer; the end of the run is scored anyway
    evaluateEvery: Math.max(1, Math.round(spec.samples / (spec.batch * spec.trainers * spec.evaluations))),
    ...(spec.testSamples === undefined ? {} : { evaluateSamples: spec.testSamples }),
    batch: spec.batch,
    lr: spec.lr,
    optimizer: spec.optimizer,
    schedule: { policy: 'fixed' },
    seed: spec.seed,
    onSplit: 'continue',
    wait: false,
    logEvery: 1,
    scaleLr: false
  }
}

async function follow(node: NodeService, job: JobSpec, { spec, versions, machine, signal }: RealRunInit): Promise<Outcome> {
  const wall = performance.now()
  const { job: id } = await node.submit(job, { signal })
  const tally = new Tally(id, spec)
  let release: (() => void) | undefined
  let ended: Extract<JobEvent, { type: 'state' }> | undefined
  try {
    for await (const event of node.follow(id, { signal })) {
      if (event.type === 'metrics' && !tally.begun) release = await slowDown(node, spec)
      tally.add(event)
      if (event.type === 'state') ended = event
      if (event.type === 'state' && isFinal(event.state)) break
    }
  } finally {
    release?.()
  }
  // A job fails when it diverges, but for a comparison that is a result.
  if (ended?.state !== 'done' && !isDivergence(ended?.message))
    throw new GradmeshError(`the job ended as ${ended?.state ?? 'unknown'}${ended?.message === undefined ? '' : `: ${ended.message}`}`)
  return {
    metrics: tally.metrics(),
    result: { spec, ...tally.figures(), wall: (performance.now() - wall) / 1000, versions, machine }
  }
}

/** Slows down the first trainer's process, where the delay model has a straggler. @returns what ends it */
async function slowDown(node: NodeService, spec: RunSpec): Promise<(() => void) | undefined> {
  const delay = parseDelay(spec.delay)
  if (delay.model !== 'straggler') return undefined
  const { trainers } = await node.status()
  const processes = trainers.toSorted((a, b) => a.slot.localeCompare(b.slot)).slice(0, delay.count ?? 1)
  const ends = processes.map(({ pid }) => throttle(pid, delay.factor))
  return () => {
    for (const end of ends) end()
  }
}
