/** Presents finished runs as an experiment with one variant for each group, so that they get the figures and tables of a study. */
import { isDivergence } from '../../../training/spec/index.ts'
import { TRAINING_LOSS } from '../../simulator/index.ts'
import { interval } from '../statistics.ts'
import type { Results } from '../study.ts'
import { experimentDefaults } from '../subject.ts'
import { type Cell, summarise } from '../summary.ts'
import type { Experiment, Point, RunResult, Variant } from '../types.ts'
import type { ComparedRun, FinishedComparison } from './compare.ts'
import { seedOf } from './groups.ts'
import { TEST_ACCURACY, TEST_LOSS } from './run.ts'

/** Groups whose samples differ by less than this share have trained equally long. */
const SAME_LENGTH = 0.02
const CONDITION = 'constant'

export interface FinishedStudy extends Results {
  cells: Cell[]
}

export function studyOf({ groups, runs, target }: FinishedComparison): FinishedStudy {
  const { spec, size } = groups[0]!.runs[0]!
  const isScript = runs.some(run => run.spec.scriptArgs !== undefined)
  const measure = isScript
    ? undefined
    : ({ [`${TEST_LOSS} false`]: 'loss', [`${TEST_ACCURACY} true`]: 'accuracy' } as const)[`${target.name} ${target.higherIsBetter}`]
  const lengths = groups.map(group => Math.round(interval(group.runs.map(run => run.samples)).mean))
  const variants = groups.map(({ label, runs: [first] }, i): Variant => {
    const { strategy, strategyOptions: options = {} } = first!.spec
    const isLonger = Math.abs(lengths[i]! - lengths[0]!) > SAME_LENGTH * lengths[0]!
    return { label, strategy, options, trainers: first!.size, ...(isLonger && { samples: lengths[i] }) }
  })
  const experiment: Experiment = {
    ...experimentDefaults,
    ...{ mode: 'real', model: spec.model, data: spec.data, trainers: size, samples: lengths[0]!, grid: [], tuneSeeds: [] },
    ...(isScript && { script: spec.model }),
    strategies: variants,
    delays: [CONDITION],
    seeds: Array.from({ length: Math.max(...groups.map(group => group.runs.length)) }, (_, i) => i),
    metric: measure ?? 'score',
    target: measure === 'loss' ? { loss: target.score } : measure === 'accuracy' ? { accuracy: target.score } : target
  }
  // Runs of different groups get the same number if they have the same seed, which pairs them.
  const numbers = new Map<string, number>()
  const results = groups.flatMap((group, i) =>
    group.runs.map((run, at) => {
      const key = `${seedOf(run)}/${group.runs.slice(0, at).filter(other => seedOf(other) === seedOf(run)).length}`
      if (!numbers.has(key)) numbers.set(key, numbers.size)
      return resultOf(experiment, variants[i]!, run, numbers.get(key)!, target.name)
    })
  )
  const cells = summarise(experiment, results, []).map(cell => ({ ...cell, seeds: cell.runs.size }))
  return { experiment, reported: { results, failures: [] }, cells }
}

function resultOf(experiment: Experiment, { label, strategy, options }: Variant, run: ComparedRun, seed: number, name: string): RunResult {
  const { spec, size: trainers, time, samples, updates, staleness, utilisation, timeToTarget, finals } = run
  const { script, network, computeMs, target, evaluations } = experiment
  const { model, data, lr = 0, optimizer, batch = Math.ceil((spec.globalBatch ?? 0) / trainers) } = spec
  const diverged = !Number.isFinite(run.final) || isDivergence(run.message)
  const tested = script === undefined && { loss: finals.get(TEST_LOSS), accuracy: finals.get(TEST_ACCURACY) }
  return {
    spec: {
      ...{ id: run.name, purpose: 'run', rate: 'given', mode: 'real', label, strategy, options, delay: CONDITION, seed },
      ...{ model, data, trainers, batch, samples, lr, optimizer, network, computeMs, target, evaluations },
      ...(script !== undefined && { args: spec.scriptArgs ?? [] })
    },
    ...{
      time,
      samples,
      updates: Math.round(updates),
      bytes: comparedBytes(run, run.bytes),
      staleness,
      utilisation,
      timeToTarget,
      diverged
    },
    ...(!diverged && { score: run.final, loss: finals.get(TRAINING_LOSS), ...tested }),
    points: pointsOf(run, name),
    ...{ incomplete: false, churned: 0, wall: time / 1000, versions: { gradmesh: '', code: '', onnxruntime: '', node: '' } }
  }
}

/** A study compares no traffic of 0. That of a run whose sums are not counted would only be its small messages. */
const comparedBytes = ({ sumsInMemory }: ComparedRun, bytes: number): number => (sumsInMemory ? 0 : bytes)

function pointsOf(run: ComparedRun, name: string): Point[] {
  const { curves } = run
  return curves.get(name)!.flatMap(({ value: score, ...position }, i) => {
    // One evaluation gives both values, so their curves have the same points.
    const [loss = 0, accuracy = 0] = [TEST_LOSS, TEST_ACCURACY].map(other => curves.get(other)?.[i]?.value)
    return Number.isFinite(score) ? [{ ...position, bytes: comparedBytes(run, position.bytes), loss, accuracy, score }] : []
  })
}
