/**
 * Declares the options of jobs. The flag, the library's option, the field of the stored specification and the entry in the reference are
 * all derived from one declaration.
 *
 * @packageDocumentation
 * @example
 * import { defaultsOf, group, integer } from './common/options/index.ts'
 * const options = group('Logging', {
 *   logEvery: { type: integer(1), value: '<steps>', default: 10, to: 'spec', help: 'report metrics at this interval' }
 * })
 * console.log(defaultsOf(options), options.logEvery.type('--log-every', '5'))
 */
export * from './declarations.ts'
export * from './kinds.ts'
export * from './values.ts'
