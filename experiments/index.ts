/**
 * @packageDocumentation
 *
 * Compares training strategies and predicts their speed on a cluster. `mesh compare` and `mesh simulate` are built on this module.
 *
 * @example
 * import { parseDelay } from './experiments/index.ts'
 * console.log(parseDelay('straggler:5'))
 */
export { type Comparison, compare } from './compare/compare.ts'
export { plan } from './simulate/plan.ts'
export { parseDelay, parseNetwork, simulate } from './simulator/index.ts'
