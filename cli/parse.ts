import type { FabricChoice, JobSpec } from '../actors/training/service-types.ts'
import { InvalidParametersError, MAX_TRAINERS } from '../common/index.ts'

/** Parses the value of one flag. `before` is its earlier value, if it is repeated. @throws InvalidParametersError that names the flag and the value */
export type Parser<T> = (flag: string, text: string, before?: T) => T

function wrong(flag: string, takes: string, text: string): InvalidParametersError {
  return new InvalidParametersError(`${flag} takes ${takes}, not '${text.slice(0, 100)}'`)
}

/** Parses an integer from `min` to `max`. */
export function integer(min: number, max: number = Number.MAX_SAFE_INTEGER): Parser<number> {
  const takes = max === Number.MAX_SAFE_INTEGER ? `a whole number from ${min}` : `a whole number from ${min} to ${max}`
  return (flag, text) => {
    const value = (min < 0 ? /^-?\d{1,16}$/ : /^\d{1,16}$/).test(text) ? Number(text) : Number.NaN
    if (!(value >= min && value <= max)) throw wrong(flag, takes, text)
    return value
  }
}

/** Parses a number in an interval. `above` and `below` are exclusive bounds; `from` and `to` are inclusive. */
export function number(interval: { above?: number; from?: number; below?: number; to?: number }): Parser<number> {
  const { above, from, below, to } = interval
  const bounds = [
    above === undefined ? '' : `above ${above}`,
    from === undefined ? '' : `at least ${from}`,
    below === undefined ? '' : `below ${below}`,
    to === undefined ? '' : `at most ${to}`
  ]
  const takes = `a number ${bounds.filter(text => text !== '').join(', ')}`
  return (flag, text) => {
    const value = /^[+-]?(\d+\.?\d*|\.\d+)(e[+-]?\d+)?$/i.test(text) ? Number(text) : Number.NaN
    const inside =
      Number.isFinite(value) &&
      (above === undefined || value > above) &&
      (from === undefined || value >= from) &&
      (below === undefined || value < below) &&
      (to === undefined || value <= to)
    if (!inside) throw wrong(flag, takes, text)
    return value
  }
}

export function oneOf<const T extends string>(...choices: T[]): Parser<T> {
  return (flag, text) => {
    if (!choices.includes(text as T)) throw wrong(flag, choices.length === 2 ? choices.join(' or ') : `one of ${choices.join(', ')}`, text)
    return text as T
  }
}

const units: Record<string, number> = { ms: 1, s: 1000, m: 60_000, h: 3_600_000, d: 86_400_000 }

/** Parses a duration such as `90s`, `30m`, `24h` or `7d` into milliseconds. */
export function duration(min: number, max: number): Parser<number> {
  return (flag, text) => {
    const [, amount, unit] = /^(\d{1,9})(ms|s|m|h|d)$/.exec(text) ?? []
    const value = amount === undefined ? Number.NaN : Number(amount) * (units[unit as string] as number)
    if (!(value >= min && value <= max)) throw wrong(flag, 'a time such as 30m, 24h or 7d', text)
    return value
  }
}

/** Parses `key=value` and adds it to the earlier labels. */
export function label(flag: string, text: string, before: Record<string, string> = {}): Record<string, string> {
  const [, key, value] = /^([A-Za-z0-9][\w.-]{0,62})=(.{0,255})$/.exec(text) ?? []
  if (key === undefined || value === undefined) throw wrong(flag, 'key=value', text)
  return { ...before, [key]: value }
}

/** Parses a number of trainers, `all`, or a range such as `1..4`. */
export function trainers(flag: string, text: string): JobSpec['trainers'] {
  if (text === 'all') return 'all'
  const [, first, last] = /^(\d{1,4})(?:\.\.(\d{1,4}))?$/.exec(text) ?? []
  const [min, max] = [Number(first), Number(last ?? first)]
  if (!(min >= 1 && max <= MAX_TRAINERS)) throw wrong(flag, `a number from 1 to ${MAX_TRAINERS}, all, or two numbers such as 1..4`, text)
  if (min > max) throw wrong(flag, `the smaller number first: ${max}..${min}`, text)
  return min === max ? min : { min, max }
}

/** Parses the comma-separated `key=value` labels that a node must have. */
export function where(flag: string, text: string, before: Record<string, string> = {}): Record<string, string> {
  let labels = before
  for (const part of text.split(',')) {
    const pair = label(flag, part, {})
    const [key] = Object.keys(pair) as [string]
    if (pair[key] === '') throw wrong(flag, 'key=value, such as gpu=h200,region=eu', text)
    if (Object.hasOwn(labels, key) && labels[key] !== pair[key]) {
      throw new InvalidParametersError(`${flag} names ${key} twice: no node is both ${key}=${labels[key]} and ${key}=${pair[key]}`)
    }
    labels = { ...labels, ...pair }
  }
  return labels
}

/** Parses a job dependency (`JOB`, `JOB:done`, `JOB:failed` or `JOB:any`) and adds it to the earlier ones. */
export function after(flag: string, text: string, before: NonNullable<JobSpec['after']> = []): NonNullable<JobSpec['after']> {
  const [, job, exit = 'done'] = /^([^:]{1,64})(?::(done|failed|any))?$/.exec(text) ?? []
  if (job === undefined) throw wrong(flag, 'a job, or a job and how it must have ended: JOB:done, JOB:failed, JOB:any', text)
  return [...before, { job, exit: exit as 'done' | 'failed' | 'any' }]
}

/** Parses a strategy option, `key=value`, and adds it to the earlier ones. The value becomes a number, a boolean or a string. */
export function option(
  flag: string,
  text: string,
  before: Record<string, string | number | boolean> = {}
): Record<string, string | number | boolean> {
  const [, key, value] = /^([a-z][\w-]{0,63})=(.{1,256})$/.exec(text) ?? []
  if (key === undefined || value === undefined) throw wrong(flag, 'key=value, such as h=8', text)
  const number = /^[+-]?(\d+\.?\d*|\.\d+)(e[+-]?\d+)?$/i.test(value) ? Number(value) : Number.NaN
  return { ...before, [key]: Number.isFinite(number) ? number : value === 'true' ? true : value === 'false' ? false : value }
}

/** Parses `first-last` or a single port. */
export function portRange(flag: string, text: string): [number, number] {
  const [, first, last] = /^(\d{1,5})(?:-(\d{1,5}))?$/.exec(text) ?? []
  const range: [number, number] = [Number(first), Number(last ?? first)]
  if (first === undefined || range[0] < 1 || range[1] > 65_535 || range[0] > range[1]) throw wrong(flag, 'ports such as 4100-4199', text)
  return range
}

/** Parses comma-separated transports. The result always includes `stream`, because the others fall back to it. */
export function fabrics(flag: string, text: string): FabricChoice[] {
  const choices: FabricChoice[] = ['shm', 'rdma', 'infiniband', 'roce', 'stream']
  const names = text.split(',').map(name => name.trim())
  if (!names.every(name => (choices as string[]).includes(name)))
    throw wrong(flag, 'one or more of shm, rdma, infiniband, roce, stream', text)
  return choices.filter(choice => choice === 'stream' || names.includes(choice))
}

/** Checks the syntax of a multiaddr roughly, without loading the network stack. */
export function multiaddr(flag: string, text: string): string {
  if (!/^(\/[\w.:%+-]+){2,32}$/.test(text) || text.length > 512) throw wrong(flag, 'a multiaddr such as /ip4/192.0.2.1/tcp/4001', text)
  return text
}
