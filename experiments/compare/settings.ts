/** Reads those settings of an experiment that concern scripts, conditions and the values that tuning varies. */

import { InvalidParametersError, nearest } from '../../common/index.ts'
import { strategyNamed } from '../../training/strategies/index.ts'
import { parseDelay, parseNetwork } from '../simulator/index.ts'
import { STRATEGY_OPTION } from './runs.ts'
import type { Subject } from './subject.ts'
import { isRate } from './tuning.ts'
import type { Churn, Condition, Experiment, Value, Variant } from './types.ts'

const MAX_VALUES = 100

export function isRecord(value: unknown): value is Record<string, unknown> {
  return typeof value === 'object' && value !== null && !Array.isArray(value)
}

export const isValue = (value: unknown): value is Value => ['string', 'number', 'boolean'].includes(typeof value)

/** Throws on an unknown key, suggesting a similar known key or else listing them all. */
export function checkKeys(content: Record<string, unknown>, known: readonly string[], where: string): void {
  for (const key of Object.keys(content)) {
    if (known.includes(key)) continue
    throw new InvalidParametersError(
      `${where}: unknown key '${key.slice(0, 60)}'${nearest(key, known) || `; valid keys are ${known.join(', ')}`}`
    )
  }
}

export function parseChurnSetting(value: unknown, name: string): Churn {
  if (isRecord(value)) checkKeys(value, ['mtbf', 'repair', 'trace'], `${name}, churn`)
  const { mtbf, repair, trace } = (isRecord(value) ? value : {}) as { mtbf?: unknown; repair?: unknown; trace?: unknown }
  if (typeof trace === 'string' && trace !== '' && mtbf === undefined && repair === undefined) return { trace }
  if (typeof mtbf === 'number' && mtbf > 0 && typeof repair === 'number' && repair >= 0 && trace === undefined) return { mtbf, repair }
  throw new InvalidParametersError(`${name}: 'churn' must be { mtbf: MS, repair: MS } or { trace: FILE }`)
}

export function parseConditions(value: unknown, name: string): Record<string, Condition> {
  const invalid = new InvalidParametersError(`${name}: 'conditions' must map names to settings, such as { slow link: { network: wan } }`)
  if (!isRecord(value)) throw invalid
  const entries = Object.entries(value).map(([label, given]): [string, Condition] => {
    const settings = given ?? {}
    if (!isRecord(settings)) throw invalid
    checkKeys(settings, ['delay', 'network', 'links', 'churn'], `${name}, condition '${label}'`)
    const { churn, ...texts } = settings
    if (!Object.values(texts).every(text => typeof text === 'string')) throw invalid
    const condition = texts as Condition
    if (condition.delay !== undefined) parseDelay(condition.delay)
    if (condition.network !== undefined) parseNetwork(condition.network)
    return [label, churn === undefined ? condition : { ...condition, churn: parseChurnSetting(churn, name) }]
  })
  return Object.fromEntries(entries)
}

export function parseArguments(value: unknown, name: string): string[] {
  if (Array.isArray(value) && value.every(isValue)) return value.map(String)
  throw new InvalidParametersError(`${name}: 'args' must be a list of the script's arguments, such as [--epochs, 3]`)
}

export function parseScore(value: unknown, name: string): NonNullable<Experiment['score']> {
  const score = typeof value === 'string' ? { name: value } : value
  if (isRecord(score)) {
    checkKeys(score, ['name', 'higherIsBetter', 'target'], `${name}, score`)
    const { name: logged = '', higherIsBetter = false, target = 0 } = score
    if (typeof logged === 'string' && typeof higherIsBetter === 'boolean' && Number.isFinite(target)) return score
  }
  throw new InvalidParametersError(
    `${name}: 'score' must be a name that the script logs, or { name: NAME, higherIsBetter: true, target: 0.9 }`
  )
}

export function parseVary(value: unknown, name: string): Record<string, Value[]> {
  const isList = (values: unknown): values is Value[] =>
    Array.isArray(values) && values.length > 0 && values.length <= MAX_VALUES && values.every(isValue)
  if (!isRecord(value) || !Object.values(value).every(isList))
    throw new InvalidParametersError(`${name}: 'vary' must map names to lists of 1 to ${MAX_VALUES} values, such as { lr: [0.001, 0.01] }`)
  const entries = Object.entries(value as Record<string, Value[]>).map(([key, values]): [string, Value[]] => {
    // A script gets its other arguments exactly as they were written.
    const isNumeric =
      (isRate(key) || key.startsWith(STRATEGY_OPTION)) && values.every(own => /\d/.test(String(own)) && Number.isFinite(Number(own)))
    return [key, [...new Set(isNumeric ? values.map(Number).sort((a, b) => a - b) : values)]]
  })
  return Object.fromEntries(entries)
}

/**
 * Gives each variant the values of the experiment's `vary` that apply to it. A strategy's option applies to those that have it, unless
 * they set it themselves. With a single value it is simply set.
 *
 * @throws InvalidParametersError if a setting applies to no variant, or a strategy refuses one of its values
 */
export function withVaried(variants: Variant[], shared: Record<string, Value[]>, subject: Subject, name: string): Variant[] {
  const refusalOf = ({ strategy, options }: Variant, key: string, value: Value): unknown => {
    try {
      if (key.startsWith(STRATEGY_OPTION)) strategyNamed(strategy).create({ ...options, [key.slice(STRATEGY_OPTION.length)]: value })
      return undefined
    } catch (error) {
      return error
    }
  }
  const applies = (variant: Variant, [key, values]: [string, Value[]]) =>
    !(key.startsWith(STRATEGY_OPTION) && Object.hasOwn(variant.options, key.slice(STRATEGY_OPTION.length))) &&
    values.some(value => refusalOf(variant, key, value) === undefined)
  const unused = Object.entries(shared).find(entry => !variants.some(variant => applies(variant, entry)))
  if (unused !== undefined) {
    const [key, [value]] = unused
    const refusal = variants.map(variant => refusalOf(variant, key, value!)).findLast(error => error instanceof Error)
    throw new InvalidParametersError(
      `${name}: no strategy takes the values of '${key}'${refusal === undefined ? '' : `; ${refusal.message}`}`
    )
  }
  return variants.map(variant => {
    const vary = { ...Object.fromEntries(Object.entries(shared).filter(entry => applies(variant, entry))), ...variant.vary }
    for (const [key, values] of Object.entries(vary)) {
      const isModelRate = key === 'lr' && values.every(value => typeof value === 'number' && value > 0)
      if (subject.takesRate && !isModelRate && !key.startsWith(STRATEGY_OPTION))
        throw new InvalidParametersError(
          `${name}: without a script, vary lr with numbers above 0, or ${STRATEGY_OPTION}NAME, and not '${key}'`
        )
      const [refusal] = values.flatMap(value => refusalOf(variant, key, value) ?? [])
      if (refusal !== undefined) throw refusal
    }
    const options = { ...variant.options }
    for (const [key, [value, ...others]] of Object.entries(vary)) {
      if (others.length > 0 || !key.startsWith(STRATEGY_OPTION)) continue
      options[key.slice(STRATEGY_OPTION.length)] = value!
      delete vary[key]
    }
    const { vary: _, ...rest } = variant
    return { ...rest, options, ...(Object.keys(vary).length > 0 && { vary }) }
  })
}
