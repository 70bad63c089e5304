// The types of options' values. Each parses the text of a flag, and describes the same values as a schema.
import type { z } from 'zod'
import { InvalidParametersError, parseSize } from '../index.ts'

/** Parses the value of one flag. `before` is its earlier value, if it is repeated. @throws InvalidParametersError that names the flag and the value */
export type Parser<T> = (flag: string, text: string, before?: T) => T

/** Schemas get zod as an argument, so that a command that only parses flags does not load it. */
export type Zod = typeof z

export interface ValueType<T> extends Parser<T> {
  schema(z: Zod): z.ZodType<T>
}

export function valueType<T>(parse: Parser<T>, schema: ValueType<T>['schema']): ValueType<T> {
  return Object.assign(parse, { schema })
}

export function wrongValue(flag: string, takes: string, text: string): InvalidParametersError {
  return new InvalidParametersError(`${flag} takes ${takes}, not '${text.slice(0, 100)}'`)
}

const DECIMAL = /^[+-]?(\d+\.?\d*|\.\d+)(e[+-]?\d+)?$/i

/** The type of a flag that takes no value. */
export const boolean: ValueType<boolean> = valueType(
  () => true,
  z => z.boolean()
)

/** A string of `min` to `max` characters. */
export function string(min = 0, max = Number.MAX_SAFE_INTEGER): ValueType<string> {
  return valueType(
    (_, text) => text,
    z => z.string().min(min).max(max)
  )
}

/** An integer from `min` to `max`. */
export function integer(min: number, max: number = Number.MAX_SAFE_INTEGER): ValueType<number> {
  const takes = max === Number.MAX_SAFE_INTEGER ? `a whole number from ${min}` : `a whole number from ${min} to ${max}`
  return valueType(
    (flag, text) => {
      const value = (min < 0 ? /^-?\d{1,16}$/ : /^\d{1,16}$/).test(text) ? Number(text) : Number.NaN
      if (!(value >= min && value <= max)) throw wrongValue(flag, takes, text)
      return value
    },
    z => z.int().min(min).max(max)
  )
}

/** A number in an interval. `above` and `below` are exclusive bounds; `from` and `to` are inclusive. */
export function number(interval: { above?: number; from?: number; below?: number; to?: number }): ValueType<number> {
  const { above = -Infinity, from = -Infinity, below = Infinity, to = Infinity } = interval
  const bounds = Object.entries({ above, 'at least': from, below, 'at most': to }).filter(([, bound]) => Number.isFinite(bound))
  const takes = `a number ${bounds.map(words => words.join(' ')).join(', ')}`
  const isInside = (value: number): boolean => value > above && value >= from && value < below && value <= to
  return valueType(
    (flag, text) => {
      if (!DECIMAL.test(text) || !isInside(Number(text))) throw wrongValue(flag, takes, text)
      return Number(text)
    },
    z => z.number().refine(isInside, `it must be ${takes}`)
  )
}

export function oneOf<const T extends string>(...choices: T[]): ValueType<T> {
  const takes = choices.length === 2 ? choices.join(' or ') : `one of ${choices.join(', ')}`
  return valueType(
    (flag, text) => {
      if (!choices.includes(text as T)) throw wrongValue(flag, takes, text)
      return text as T
    },
    z => z.enum(choices)
  )
}

const UNITS: Record<string, number> = { ms: 1, s: 1000, m: 60_000, h: 3_600_000, d: 86_400_000 }

/** A number of milliseconds, which a flag gives as `90s`, `30m`, `24h` or `7d`. */
export function duration(min: number, max: number): ValueType<number> {
  return valueType(
    (flag, text) => {
      const [, amount, unit] = /^(\d{1,9})(ms|s|m|h|d)$/.exec(text) ?? []
      const value = Number(amount) * UNITS[unit]
      if (!(value >= min && value <= max)) throw wrongValue(flag, 'a time such as 30m, 24h or 7d', text)
      return value
    },
    z => z.int().min(min, `it is in milliseconds and must be at least ${min}`).max(max)
  )
}

/** A number of bytes, which a flag gives as `20GB`. A bare number other than 0 is refused, because it is rarely meant as bytes. */
export function size(min = 0): ValueType<number> {
  return valueType(
    (flag, text) => {
      const value = parseSize(flag, text)
      if (value > 0 && !/[a-z]/i.test(text)) throw new InvalidParametersError(`${flag} needs a unit, as in ${text.trim()}GB`)
      if (value < min) throw wrongValue(flag, `at least ${min / 1e6}MB`, text)
      return value
    },
    z => z.int().min(min, `it is in bytes and must be at least ${min}`)
  )
}

/** The values of a flag that may be repeated. */
export function listOf<T>(item: ValueType<T>, { min = 0, max = Number.MAX_SAFE_INTEGER } = {}): ValueType<T[]> {
  return valueType<T[]>(
    (flag, text, before = []) => [...before, item(flag, text)],
    z => z.array(item.schema(z)).min(min).max(max)
  )
}

export const LABEL_KEY = /^[A-Za-z0-9][\w.-]{0,62}$/

/** Parses `key=value` and adds it to the earlier labels. */
export function label(flag: string, text: string, before: Record<string, string> = {}): Record<string, string> {
  const [, key = '', value] = /^([^=]*)=(.{0,255})$/.exec(text) ?? []
  if (!LABEL_KEY.test(key)) throw wrongValue(flag, 'key=value', text)
  return { ...before, [key]: value }
}

const SETTING_KEY = /^[a-z][\w-]{0,63}$/

/** The settings of an algorithm, which a repeated flag gives as `key=value`. A value becomes a number, a boolean or a string. */
export const settings = valueType<Record<string, string | number | boolean>>(
  (flag, text, before = {}) => {
    const [, key = '', value] = /^([^=]*)=(.{1,256})$/.exec(text) ?? []
    if (!SETTING_KEY.test(key)) throw wrongValue(flag, 'key=value, such as h=8', text)
    if (DECIMAL.test(value) && Number.isFinite(Number(value))) return { ...before, [key]: Number(value) }
    return { ...before, [key]: value === 'true' || value === 'false' ? value === 'true' : value }
  },
  z =>
    z
      .record(z.string().regex(SETTING_KEY), z.union([z.string().max(256), z.number(), z.boolean()]))
      .refine(values => Object.keys(values).length <= 32, 'at most 32 options')
)
