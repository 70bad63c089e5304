// What a strategy keeps in the host's memory, besides the model and its optimizer.
import { bytes, counted } from '../../common/text/index.ts'
import { sendsToAll } from '../collectives/reduction.ts'
import { TAIL } from '../engines/arenas.ts'
import { isPlugin } from '../names/plugins.ts'
import type { ResolvedSpec } from '../spec/spec.ts'
import { splitOf } from '../spec/split.ts'
import { strategyNamed } from '../strategies/index.ts'
import { RoundsState } from '../toolkit/rounds.ts'

export type StrategySpec = Pick<ResolvedSpec, 'strategy' | 'strategyOptions' | 'worker' | 'shard' | 'pipeline'>

/** The parts of the state of which the commit of a round needs no copy. */
export interface CommitPlan {
  /** Arena `state` begins with the parameters of the last commit. */
  usesAnchor?: boolean
  /** Arena `state` changes only in the event that commits. */
  sharesState?: boolean
  /** The script has the newer optimizer state, so the `optimizer` arena can stay that of the last commit. */
  holdsOptimizer?: boolean
}

export function commitPlanOf(spec: StrategySpec, isScript: boolean): CommitPlan {
  // A part may have to undo a round that it has completed, and its optimizer works in the arena.
  const isWhole = splitOf(spec) === undefined
  const holdsOptimizer = isScript && isWhole
  // A plug-in may wrap `rounds`, or fail halfway through its update.
  const state = isPlugin(spec.strategy) ? undefined : strategyNamed(spec.strategy).create(spec.strategyOptions)
  if (!(state instanceof RoundsState)) return { holdsOptimizer }
  const isPlainSum = !sendsToAll(state.reduction) && state.reduction.power === 0
  return { usesAnchor: true, sharesState: isWhole && isPlainSum && spec.worker !== 'node', holdsOptimizer }
}

interface StateSizes {
  /** The floats of the parameters that a trainer holds, and of their optimizer's state. */
  size: number
  optimizer: number
  isScript: boolean
}

/** Returns the most bytes that a strategy adds on the host, for each trainer. Receive buffers that are never used take less. */
export function strategyBytes(spec: StrategySpec, { size, optimizer, isScript }: StateSizes, trainers: number): number {
  // The submitting node does not load plug-ins.
  if ([spec.strategy, String(spec.strategyOptions['codec'])].some(isPlugin)) return 0
  const strategy = strategyNamed(spec.strategy)
  const members = Array.from({ length: trainers }, (_, rank) => ({ trainer: String(rank) }))
  const { outgoing, landing, state } = strategy.arenas(strategy.create(spec.strategyOptions), { size, optimizer, tail: TAIL, members })
  let copies = 0
  if (strategy.rounds) {
    const { usesAnchor, sharesState, holdsOptimizer } = commitPlanOf(spec, isScript)
    copies = (usesAnchor ? 0 : size) + (sharesState ? 0 : state) + (holdsOptimizer ? 0 : optimizer)
  } else if (!strategy.synchronous) {
    const checkpoint = size + (isScript ? 0 : optimizer) + (strategy.rebuildsState ? 0 : state)
    const finalMean = 2 * size
    copies = Math.max(checkpoint, finalMean)
  }
  return 4 * (outgoing + landing + state + copies)
}

interface Host {
  name: string
  freeBytes: number
  /** The job's trainers on this host, and whether they compute on its CPUs. */
  trainers: number
  isCpu: boolean
}

/** Returns a warning if a host lacks the memory that its trainers take from their first step on. They hold the parameters already. */
export function memoryWarning(spec: StrategySpec, sizes: StateSizes, trainers: number, host: Host): string | undefined {
  const { size, isScript } = sizes
  // A script's optimizer makes its state in the first step.
  const assumesAdam = isScript && sizes.optimizer < size
  const optimizer = assumesAdam ? 2 * size : sizes.optimizer
  const ofStrategy = host.trainers * strategyBytes(spec, { ...sizes, optimizer }, trainers)
  const copies = isScript && host.isCpu && splitOf(spec) === undefined ? 2 : 1
  const unallocated = size + (assumesAdam || !isScript ? optimizer : 0)
  const needed = ofStrategy + host.trainers * copies * 4 * unallocated
  if (ofStrategy === 0 || needed <= host.freeBytes) return undefined
  return (
    `${host.name} may run out of memory: it has ${bytes(host.freeBytes)} free, and${assumesAdam ? ' with Adam' : ''} needs up to ` +
    `${bytes(needed)} more for ${counted(host.trainers, 'trainer')}, of which ${bytes(ofStrategy)} for ${spec.strategy}; ` +
    'run fewer trainers there, or use allreduce without a codec'
  )
}
