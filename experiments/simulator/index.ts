/**
 * @packageDocumentation
 *
 * Simulates training in virtual time. The real strategy state machines run on simulated trainers and a simulated network, either with real
 * gradients, from one shared ONNX Runtime session or from a script's processes, or with sizes only.
 * A run is deterministic for a given seed, which a hash of all events confirms in the column `trace` of a comparison's results.
 *
 * @example
 * import { modelledWorkload, parseDelay, parseNetwork, simulate } from './experiments/simulator/index.ts'
 * import { strategyNamed } from './training/strategies/index.ts'
 * const result = await simulate({
 *   strategy: strategyNamed('gossip'),
 *   trainers: 8,
 *   workload: modelledWorkload({ size: 25_557_032, samples: 100_000 }),
 *   batch: 64,
 *   budget: 10_000,
 *   computeMs: 180,
 *   seed: 1,
 *   delay: parseDelay('straggler:5'),
 *   network: parseNetwork('10gbe')
 * })
 * console.log(result.time, result.wire, result.hash)
 */

export { evaluatorOf } from '../../jobs/coordinator/group.ts'
export {
  checkBackupWorkers,
  defaultSegmentSize,
  isPowerSgd,
  type Matrix,
  matricesOf,
  strategies,
  strategyNamed
} from '../../training/strategies/index.ts'
export { type Accounts, addHistograms, countStaleness, summariseHistogram } from './accounts.ts'
export { type ChurnEvent, type ChurnSpec, churnForms, parseChurn, parseChurnTrace, readChurnTrace } from './churn.ts'
export { type DelayTrace, parseDelayTrace, readDelayTrace } from './delay-trace.ts'
export { createDelays, type DelaySpec, type Delays, delayForms, parseDelay } from './delays.ts'
export type { Evaluation } from './evaluate.ts'
export { parseLinks, readLinks } from './links.ts'
export { byteTime, framingOf, type NetworkSpec, networkForms, networkPresets, parseNetwork } from './network.ts'
export { BACKWARD_SHARE } from './overlap.ts'
export { type RealWorkloadInit, realWorkload, simulatedModel } from './real-workload.ts'
export { rememberSamples } from './remember.ts'
export { scriptWorkload, TRAINING_LOSS } from './script-workload.ts'
export { deadlockError, hasDiverged, simulate } from './simulation.ts'
export type { SimulationInit, SimulationResult, StepMetrics } from './types.ts'
export { modelledWorkload, type SampleSlice, type Score, type TrainerWork, type Workload } from './workload.ts'
