/**
 * @packageDocumentation
 *
 * The foundations that all other modules share: error classes, the seeded random number generator, rendezvous hashing, the types of
 * protocol cores, the logger interface and the limits. This module does no I/O.
 *
 * @example
 * import { createRng, rendezvousOwner, InvalidParametersError } from './common/index.ts'
 * const rng = createRng(7)
 * if (rng.int(6) > 5) throw new InvalidParametersError('a die has six faces')
 * console.log(rendezvousOwner('job-1', ['node-a', 'node-b', 'node-c']))
 */
export * from './abortable.ts'
export * from './clock.ts'
export * from './core.ts'
export * from './deadlines.ts'
export { decodeDetails, type ErrorDetails, encodeDetails, shareDetails } from './error-details.ts'
export * from './errors.ts'
export * from './events.ts'
export * from './format-version.ts'
export * from './invariant.ts'
export * from './json.ts'
export { DRAINING } from './labels.ts'
export * from './limits.ts'
export * from './logger.ts'
export * from './nearest.ts'
export * from './own-copy.ts'
export * from './paths.ts'
export * from './random.ts'
export * from './rendezvous.ts'
export * from './secrets.ts'
export * from './size.ts'
export * from './text.ts'
