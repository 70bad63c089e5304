/**
 * @packageDocumentation
 *
 * Compares training strategies and predicts their speed on a cluster. `mesh compare` and `mesh simulate` are built on this module, which
 * the package exports as `gradmesh/experiments`.
 *
 * @example
 * import { simulate } from './experiments/index.ts'
 * const { rows } = await simulate({ model: 'resnet50', trainers: [8], strategies: ['allreduce'] })
 * console.log(rows[0].efficiency)
 */
export { type CompareOptions, compare } from './compare/compare.ts'
export { loadExperiment } from './compare/experiment.ts'
export type { MeshOptions } from './compare/mesh/mesh-runs.ts'
export { simulationKind } from './compare/mesh/simulation-kind.ts'
export { presets } from './compare/presets.ts'
export type { FigureChoice } from './compare/report/chosen-figure.ts'
export { csv as resultsCsv } from './compare/report/tables.ts'
export type { Comparison, Progress as CompareProgress } from './compare/runner.ts'
export type { Cell } from './compare/summary.ts'
export type { Experiment, ExperimentSettings, RunFailure, RunResult, RunSpec } from './compare/types.ts'
export type { PlanRow as PredictionRow } from './simulate/plan.ts'
export { plotPrediction } from './simulate/plot.ts'
export { planLines as formatPrediction } from './simulate/rows.ts'
export { type Prediction, type SimulateOptions, type SimulationSettings, simulate } from './simulate/simulate.ts'
