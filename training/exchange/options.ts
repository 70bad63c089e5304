import { InvalidParametersError } from '../../common/index.ts'
import type { StrategyOptions } from './strategy.ts'

/** For each option that only some strategies support, the reason why the others do not. */
const unsupportedReasons: Readonly<Record<string, string>> = {
  codec:
    'it sends parameters, so compression errors could not be corrected later; use allreduce, local-sgd, bmuf, slowmo, diloco, softsync, downpour, fasgd, dc-asgd or ssp',
  'backup-workers': 'it has no synchronous step that could leave out a slow rank; use allreduce',
  stages: 'it does not send the gradients of every step to all ranks; use allreduce',
  aggregate: "it never has every trainer's update in one place to compare them; use allreduce, local-sgd, bmuf, slowmo or diloco"
}

/**
 * Checks that `options` has only the keys in `known`.
 *
 * @throws InvalidParametersError that names the first other key
 */
export function checkOptionNames(strategy: string, options: StrategyOptions, known: readonly string[]): void {
  for (const key of Object.keys(options)) {
    if (known.includes(key)) continue
    const why = unsupportedReasons[key]
    if (why !== undefined) throw new InvalidParametersError(`strategy '${strategy}' does not support option '${key}': ${why}`)
    const list = known.length === 0 ? 'it takes no options' : `it takes ${known.join(', ')}`
    throw new InvalidParametersError(`strategy '${strategy}' has no option '${key.slice(0, 100)}'; ${list}`)
  }
}

/**
 * Reads the integer option `key`, which defaults to `fallback`.
 *
 * @throws InvalidParametersError that names the option and its bounds
 */
export function integerOption(strategy: string, options: StrategyOptions, key: string, fallback: number, min: number, max: number): number {
  const value = options[key] ?? fallback
  if (typeof value === 'number' && Number.isInteger(value) && value >= min && value <= max) return value
  throw invalidOption(strategy, key, `an integer from ${min} to ${max}`, value)
}

/** An interval of numbers. `above` and `below` are exclusive bounds; `from` and `to` are inclusive. */
export interface Interval {
  above?: number
  from?: number
  below?: number
  to?: number
}

/**
 * Reads the option `key` as a finite number in `interval`. It defaults to `fallback`.
 *
 * @throws InvalidParametersError that names the option and its bounds
 */
export function numberOption(strategy: string, options: StrategyOptions, key: string, fallback: number, interval: Interval = {}): number {
  const value = options[key] ?? fallback
  const { above = -Infinity, from = -Infinity, below = Infinity, to = Infinity } = interval
  if (typeof value === 'number' && value > above && value >= from && value < below && value <= to) return value
  const bounds = Object.entries({ above, 'at least': from, below, 'at most': to }).filter(([, bound]) => Number.isFinite(bound))
  throw invalidOption(strategy, key, `a number${bounds.map(([word, bound]) => ` ${word} ${bound}`).join(',')}`, value)
}

/** Reads the boolean option `key`, which defaults to `fallback`. @throws InvalidParametersError that names the option */
export function booleanOption(strategy: string, options: StrategyOptions, key: string, fallback: boolean): boolean {
  const value = options[key] ?? fallback
  if (typeof value === 'boolean') return value
  throw invalidOption(strategy, key, 'true or false', value)
}

/** Reads the option `key` as one of `choices`. The first is the default. @throws InvalidParametersError that lists the choices */
export function choiceOption<const T extends string>(strategy: string, options: StrategyOptions, key: string, choices: readonly T[]): T {
  const value = options[key] ?? choices[0]
  if (choices.includes(value as T)) return value as T
  throw invalidOption(strategy, key, `one of ${choices.join(', ')}`, value)
}

function invalidOption(strategy: string, key: string, expected: string, value: unknown): InvalidParametersError {
  return new InvalidParametersError(`option '${key}' of strategy '${strategy}' must be ${expected}, not ${String(value).slice(0, 100)}`)
}
