/**
 * @packageDocumentation
 *
 * Tests that a strategy, a codec or an optimizer keeps the contract that trainers rely on. The package exports this module as
 * `gradmesh/testing`. Each function throws an error that describes the first violation, so it works with any test runner.
 * `testMesh` runs a user's actors in a test.
 *
 * @example
 * import { checkCodec, checkStrategy } from './experiments/conformance/index.ts'
 * import { codecNamed, strategies } from './index.ts'
 * await checkStrategy(strategies.get('local-sgd'), { options: { h: 4 } })
 * checkCodec(codecNamed('top-k:0.1'))
 */
export { type TestLogLine, type TestMesh, type TestMeshOptions, testMesh } from '../../actors/testing/index.ts'
export { checkCodec } from './codec.ts'
export { type CheckOptimizerOptions, checkOptimizer } from './optimizer.ts'
export type { ProgressRun } from './progress.ts'
export { type CheckStrategyOptions, checkStrategy } from './strategy.ts'
