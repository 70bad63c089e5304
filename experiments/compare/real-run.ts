import { resolve } from 'node:path'
import { GradmeshError, InvalidParametersError } from '../../common/index.ts'
import { openDataset } from '../../datasets/index.ts'
import { isFinal, type JobEvent, type JobSpec, type NodeService } from '../../node/service-types.ts'
import { pluginsOf, withPluginPaths } from '../../training/names/plugins.ts'
import { checkSpec, withUsualRounds } from '../../training/simulation.ts'
import { isDivergence } from '../../training/spec/index.ts'
import { parseDelay } from '../simulator/index.ts'
import type { Outcome } from './pool.ts'
import { scriptJobOf } from './script.ts'
import { Tally } from './tally.ts'
import { throttle } from './throttle.ts'
import type { RunResult, RunSpec } from './types.ts'

export interface RealRunInit {
  spec: RunSpec
  versions: RunResult['versions']
  /** The description of the machine on which the run is timed. */
  machine: string
  /** The files that a script has read when it was timed. */
  opened?: RunResult['opened']
  /** Starts a new mesh with one process per trainer. */
  start(options: { trainers: number; allowPlugins?: boolean; signal: AbortSignal }): Promise<NodeService>
  signal: AbortSignal
}

/** Executes one run in local processes, through the same service as `mesh train`. Failures are returned; only an abort throws. */
export async function realRun(init: RealRunInit): Promise<Outcome> {
  const { spec, signal } = init
  try {
    const job = await jobOf(spec, signal)
    const node = await init.start({ trainers: spec.trainers, ...(pluginsOf(job).length > 0 && { allowPlugins: true }), signal })
    try {
      return await collectRun(node, (await node.submit(job, { signal })).job, init)
    } finally {
      await node.close()
    }
  } catch (error) {
    signal.throwIfAborted()
    return { error: error instanceof Error ? error.message : String(error) }
  }
}

/**
 * Chooses the device type for all real runs of a comparison, so that one variant does not get GPUs while another gets CPUs. It is the
 * type that a mesh for the largest variant receives.
 *
 * @param trainers - the number of trainers of the largest variant
 */
export async function deviceFor(trainers: number, start: RealRunInit['start'], signal: AbortSignal): Promise<'gpu' | 'cpu'> {
  const node = await start({ trainers, signal })
  try {
    return (await node.status({ signal })).devices[0]!.kind
  } finally {
    await node.close()
  }
}

/** Returns the job that `mesh train` would submit for this run. @throws InvalidParametersError if a setting requires simulation */
export async function jobOf(spec: RunSpec, signal: AbortSignal): Promise<JobSpec> {
  for (const key of ['churn', 'links', 'decay', 'resetOptimizerEvery'] as const)
    if (spec[key] !== undefined) throw new InvalidParametersError(`'${key}' applies only to simulated runs; remove it for real runs`)
  if (spec.args !== undefined) {
    const job = checkSpec({
      ...scriptJobOf(spec),
      ...(spec.balance && { balance: true }),
      trainers: spec.trainers,
      privateFolder: true,
      onSplit: 'continue',
      logEvery: 1
    })
    return withPluginPaths(job, path => resolve(path))
  }
  const { count } = (await openDataset(spec.data, { signal })).train
  // Tuning runs are exempt, because their held-out samples make each epoch shorter.
  if (spec.samples % count !== 0 && spec.purpose === 'run') {
    throw new InvalidParametersError(
      `real runs train for whole epochs, so samples must be a multiple of the training set's size (${count}), not ${spec.samples}`
    )
  }
  const job: JobSpec = {
    model: spec.model,
    data: spec.data,
    strategy: spec.strategy,
    // A simulated run of a built-in model keeps its rounds too, however short it is.
    strategyOptions: withUsualRounds(spec.strategy, spec.options),
    trainers: spec.trainers,
    epochs: Math.max(1, Math.round(spec.samples / count)),
    // The interval counts the steps of one trainer. The job always evaluates at the end as well.
    evaluateEvery: Math.max(1, Math.round(spec.samples / (spec.batch * spec.trainers * spec.evaluations))),
    ...(spec.testSamples === undefined ? {} : { evaluateSamples: spec.testSamples }),
    ...(spec.balance ? { balance: true, globalBatch: spec.batch * spec.trainers } : { batch: spec.batch }),
    lr: spec.lr,
    optimizer: spec.optimizer,
    schedule: { policy: 'fixed' },
    seed: spec.seed,
    onSplit: 'continue',
    wait: false,
    logEvery: 1,
    scaleLr: false
  }
  return withPluginPaths(job, path => resolve(path))
}

/** Follows the job of a run from its first event to its end. @throws GradmeshError if the job gives no valid result */
export async function collectRun(
  node: NodeService,
  id: string,
  { spec, versions, machine, opened, signal }: Omit<RealRunInit, 'start'>
): Promise<Exclude<Outcome, { error: string }>> {
  const wall = performance.now()
  const tally = new Tally(id, spec)
  let release: (() => void) | undefined
  let ended: Extract<JobEvent, { type: 'state' }> | undefined
  try {
    for await (const event of node.follow(id, { signal })) {
      if (event.type === 'metrics' && !tally.started) release = await slowDown(node, spec)
      if (event.type === 'log' && event.absent !== undefined) throw new GradmeshError(event.message)
      tally.add(event)
      if (event.type === 'state') ended = event
      if (event.type === 'state' && isFinal(event.state)) break
    }
  } finally {
    release?.()
  }
  // A job fails when it diverges, but for a comparison that is a result.
  if (ended?.state !== 'done' && !isDivergence(ended?.message))
    throw new GradmeshError(
      `the job ended in state ${ended?.state ?? 'unknown'}${ended?.message === undefined ? '' : `: ${ended.message}`}`
    )
  const { score, spec: job } = spec.args === undefined ? {} : await node.job(id, { signal })
  const chosen = Object.entries((job as JobSpec | undefined)?.strategyOptions ?? {}).filter(([key]) => !(key in spec.options))
  if (chosen.length > 0)
    tally.warn(`the job is too short for the usual options, so it uses ${chosen.map(option => option.join('=')).join(', ')}`)
  const reported = score && { reportedScore: { name: score.name, higherIsBetter: score.higherIsBetter } }
  return {
    metrics: tally.metrics(),
    result: { spec, ...tally.result(), ...reported, ...(opened && { opened }), wall: (performance.now() - wall) / 1000, versions, machine }
  }
}

/** Throttles the first trainers' processes if the delay model is `straggler`. @returns a function that ends the throttling */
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
