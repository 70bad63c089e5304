import { basename } from 'node:path'
import { type Dataset, openDataset } from '../../datasets/index.ts'
import { isPlugin } from '../../training/names/plugins.ts'
import { addHistograms, deadlockError, realWorkload, rememberSamples, simulate, strategyNamed } from '../simulator/index.ts'
import { loadEnvironment } from './environment.ts'
import type { MetricLine } from './metrics-file.ts'
import { scriptTraining, type Training } from './script-run.ts'
import { timeToTarget } from './target.ts'
import type { Point, RunResult, RunSpec } from './types.ts'

/** Open datasets by URI, so that the runs on one thread generate or read each sample only once. */
const opened = new Map<string, Promise<Dataset>>()

function dataset(uri: string, dataRoots?: string[]): Promise<Dataset> {
  let found = opened.get(uri)
  if (found === undefined) {
    found = openDataset(uri, { dataRoots }).then(rememberSamples)
    opened.set(uri, found)
    // The caller receives the error through `found`. Dropping the entry lets the next run try again.
    found.catch(() => opened.delete(uri))
  }
  return found
}

export interface SimulatedRunOptions {
  versions: RunResult['versions']
  dataRoots?: string[]
  /** For a script: its interpreter, and the file for what it prints. */
  script?: { python: string; log: string }
  onMetric(line: MetricLine): void
  signal?: AbortSignal
}

async function modelTraining(spec: RunSpec, { dataRoots, signal }: SimulatedRunOptions): Promise<Training> {
  const { model, data, seed, optimizer, lr, testSamples } = spec
  const workload = await realWorkload({ model, data, dataset: await dataset(data, dataRoots), seed, optimizer, lr, testSamples, signal })
  return { init: { workload, budget: spec.samples } }
}

/** Executes one simulated run. */
export async function simulatedRun(spec: RunSpec, options: SimulatedRunOptions): Promise<RunResult> {
  const start = performance.now()
  const { script, signal } = options
  const environment = await loadEnvironment(spec, signal)
  const { delayTrace } = environment
  const training = script === undefined ? await modelTraining(spec, options) : await scriptTraining(spec, { ...script, signal })
  const { workerSize = 1 } = spec
  const points: Point[] = []
  try {
    const result = await simulate({
      strategy: strategyNamed(spec.strategy),
      options: spec.options,
      // The trainers of a node compute one batch together, so one simulated trainer stands for them.
      trainers: spec.trainers / workerSize,
      batch: spec.batch * workerSize,
      balance: spec.balance,
      decay: spec.decay,
      resetOptimizerEvery: spec.resetOptimizerEvery,
      ...training.init,
      computeMs: delayTrace === undefined ? spec.computeMs : (delayTrace.mean * spec.batch) / spec.tracedBatch!,
      seed: spec.seed,
      ...environment,
      arithmetic: spec.arithmetic,
      evaluateEvery: Math.max(1, Math.ceil(spec.samples / spec.evaluations)),
      onStep: metrics => options.onMetric({ type: 'step', ...metrics }),
      onEvaluation: ({ time, samples, updates, wire, loss, accuracy, consensus, worstAccuracy }) => {
        const point = { time, samples, updates, bytes: wire, loss, accuracy, consensus }
        points.push(point)
        options.onMetric({ type: 'evaluation', ...point, ...(worstAccuracy === undefined ? {} : { worstAccuracy }) })
      },
      signal
    })
    if (result.deadlocked && isPlugin(spec.strategy)) throw deadlockError(basename(spec.strategy), result)
    const accounts = result.trainers.map(trainer => trainer.accounts)
    const spent = { compute: 0, exchange: 0, idle: 0 }
    for (const own of accounts) for (const key of ['compute', 'exchange', 'idle'] as const) spent[key] += own[key]
    const total = spent.compute + spent.exchange + spent.idle
    const reached = timeToTarget(points, spec.target)
    const { warnings = [], ...ofScript } = (await training.result?.()) ?? {}
    if (result.lostSamples > 0) warnings.push(`${result.lostSamples} samples were lost with the local steps of failed trainers`)
    return {
      spec,
      time: result.time,
      samples: result.samples,
      updates: result.updates,
      bytes: result.wire,
      messages: result.messages,
      ...(result.final === undefined || result.diverged
        ? {}
        : { loss: result.final.loss, accuracy: result.final.accuracy, worstAccuracy: result.final.worstAccuracy ?? result.final.accuracy }),
      diverged: result.diverged,
      incomplete: result.incomplete,
      ...(reached === undefined ? {} : { timeToTarget: reached }),
      points,
      staleness: addHistograms(accounts.map(own => own.staleness)),
      ...(total > 0 ? { utilisation: { compute: spent.compute / total, exchange: spent.exchange / total, idle: spent.idle / total } } : {}),
      ...ofScript,
      ...(warnings.length > 0 && { warnings }),
      churned: result.churned,
      hash: result.hash,
      wall: (performance.now() - start) / 1000,
      versions: options.versions
    }
  } finally {
    await training.init.workload.close()
  }
}
