/** Says at the end of a script how much of its step was divided, what limited it, and what the whole run has gained. */
import type { Division } from '../../../jobs/types.ts'

/** Where the time of all divided calls has gone. */
export interface Times {
  /** The time that their passes have taken. */
  forward: number
  backward: number
  /** That of the operators on their outputs which have been divided too. */
  rows: number
  /** That of all parts together, and that which the link has added. */
  computed: number
  link: number
  /** That of the forward passes together with all that surrounds them, such as checks and copies. */
  own: number
}

/** The time from one divided call of a site to the next, and what all sites have spent meanwhile. */
export interface Step extends Times {
  seconds: number
}

export interface History {
  name: string
  trains: boolean
  calls: number
  dividedCalls: number
  /** The time from each of `timedCalls` calls to the next. */
  allSeconds: number
  timedCalls: number
  /** The time that the passes of its divided calls have taken, and the latest steps. */
  insideSeconds: number
  steps: Step[]
  callsPerStep: number
  /** Those of the latest divided call. */
  rows: number
  devices: number
  /** Whether its parts together do less than the whole call would. */
  isTrimmed: boolean
  /** Whether the checks keep its calls whole. */
  isRefused: boolean
  /** The times of its recent whole forward passes, and the mean times from one whole call to the next in the recent steps. */
  forward: number[]
  whole: number[]
  /** Whether those steps were timed after the divided ones. The first steps share their machine with the trainers' start and the trial. */
  isRetimed: boolean
}

export const median = (values: readonly number[]): number => values.toSorted((a, b) => a - b)[(values.length - 1) >> 1] ?? 0

export function seconds(value: number): string {
  return value < 1 ? `${Number((1000 * value).toPrecision(2))} ms` : `${Number(value.toPrecision(3))} s`
}

export function timesWith(timeOf: (key: keyof Times) => number): Times {
  return {
    forward: timeOf('forward'),
    backward: timeOf('backward'),
    rows: timeOf('rows'),
    computed: timeOf('computed'),
    link: timeOf('link'),
    own: timeOf('own')
  }
}

/** Returns the site that matters most, its typical divided step, and the time of that step outside the divided calls. */
function typicalStep(sites: readonly History[]): { main: History; step: Step; own: number; outside: number } | undefined {
  const [main] = sites.filter(site => site.steps.length > 0).sort((a, b) => +b.trains - +a.trains || b.insideSeconds - a.insideSeconds)
  if (main === undefined) return undefined
  // The longer steps have included a trial or an evaluation.
  const step = main.steps.toSorted((a, b) => a.seconds - b.seconds)[(main.steps.length - 1) >> 1]!
  const own = Math.max(step.own, step.forward)
  return { main, step, own, outside: Math.max(0, step.seconds - own - step.backward - step.rows) }
}

/** Returns the time of a step on one device. */
function timeAlone({ main, step, outside }: NonNullable<ReturnType<typeof typicalStep>>): number {
  if (main.isRetimed && main.whole.length > 0) return median(main.whole)
  // The whole calls are the first few, and may be slow for that reason. The parts' own times set a limit.
  return Math.min(...main.whole, main.isTrimmed && main.whole.length > 0 ? Number.POSITIVE_INFINITY : step.computed + outside)
}

/** Returns that time for a site whose divided steps have been timed. */
export const timeAloneOf = (site: History): number => timeAlone(typicalStep([site])!)

/** @param elapsed - the script's time so far, if some calls have run alone for comparison */
export function figuresOf(sites: readonly History[], elapsed: number | undefined): Omit<Division, 'devices'> {
  const total = (key: 'calls' | 'dividedCalls'): number => sites.reduce((sum, site) => sum + site[key], 0)
  const counts = { calls: total('calls'), dividedCalls: total('dividedCalls') }
  const typical = typicalStep(sites)
  if (typical === undefined) return counts
  const { main, step, outside } = typical
  const share = Math.round((100 * step.computed) / (step.computed + outside) || 0) / 100
  if (elapsed === undefined) return { ...counts, share }
  const gain = (elapsed - main.allSeconds + timeAlone(typical) * main.timedCalls) / Math.max(elapsed, main.allSeconds)
  return { ...counts, share, gain: Math.max(0, Math.floor(20 * gain) / 20) }
}

/** Puts those figures into a sentence, with what has limited the gain. */
export function describeRun(sites: readonly History[], elapsed: number | undefined): string {
  const { calls, dividedCalls, share = 0, gain } = figuresOf(sites, elapsed)
  const counts = `divided ${dividedCalls} of ${calls} calls`
  const typical = typicalStep(sites)
  if (typical === undefined) return counts
  const { main, step, own, outside } = typical

  const forwardOf = (site: History): number => (median(site.forward) * site.calls) / main.calls
  const [part] = sites.filter(site => site.isRefused && site.trains === main.trains).sort((a, b) => forwardOf(b) - forwardOf(a))
  const partTime = part === undefined ? 0 : Math.min(outside, Math.max(0, forwardOf(part) - own) * (main.trains ? 3 : 1))
  const limits: [number, string][] = [
    [step.link, 'the link'],
    [own - step.forward, 'the work of dividing so small a batch'],
    [outside - partTime, 'the work outside the model, such as the data loader and the optimizer'],
    [partTime, `the part of ${part?.name} that stays whole`]
  ]
  const [time, name] = limits.reduce((a, b) => (b[0] > a[0] ? b : a))
  const limit =
    main.rows < main.devices ? `the batch of ${main.rows} rows` : `${name}, with ${Math.round((100 * time) / step.seconds)} % of a step`

  const ofStep = (ofCall: number): string => seconds(ofCall * main.callsPerStep)
  const work = `${counts}, with ${Math.round(100 * share)} % of a step's work; the limit is ${limit}; a step took ${ofStep(step.seconds)}`
  if (gain === undefined) return work
  return `${work} instead of ${ofStep(timeAlone(typical))}, and the whole run had about ${gain.toFixed(2)} times the speed of one device`
}
