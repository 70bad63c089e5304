/** Says at the end of a script how much of its step was divided, what limited it, and what the whole run has gained. */

/** Where the time of all divided calls has gone. */
export interface Times {
  /** The time that their passes have taken. */
  forward: number
  backward: number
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
}

export const median = (values: readonly number[]): number => values.toSorted((a, b) => a - b)[(values.length - 1) >> 1] ?? 0

export function seconds(value: number): string {
  return value < 1 ? `${Number((1000 * value).toPrecision(2))} ms` : `${Number(value.toPrecision(3))} s`
}

export function timesWith(timeOf: (key: keyof Times) => number): Times {
  return {
    forward: timeOf('forward'),
    backward: timeOf('backward'),
    computed: timeOf('computed'),
    link: timeOf('link'),
    own: timeOf('own')
  }
}

/** @param elapsed - the script's whole time, if some calls have run alone for comparison */
export function describeRun(sites: readonly History[], elapsed: number | undefined): string {
  const total = (key: 'calls' | 'dividedCalls'): number => sites.reduce((sum, site) => sum + site[key], 0)
  const counts = `divided ${total('dividedCalls')} of ${total('calls')} calls`
  const [main] = sites.filter(site => site.steps.length > 0).sort((a, b) => +b.trains - +a.trains || b.insideSeconds - a.insideSeconds)
  if (main === undefined) return counts
  // The longer steps have included a trial or an evaluation.
  const step = main.steps.toSorted((a, b) => a.seconds - b.seconds)[(main.steps.length - 1) >> 1]!
  const own = Math.max(step.own, step.forward)
  const outside = Math.max(0, step.seconds - own - step.backward)

  const forwardOf = (site: History): number => (median(site.forward) * site.calls) / main.calls
  const [part] = sites.filter(site => site.isRefused && site.trains === main.trains).sort((a, b) => forwardOf(b) - forwardOf(a))
  const partTime = part === undefined ? 0 : Math.min(outside, Math.max(0, forwardOf(part) - own) * (main.trains ? 3 : 1))
  const limits: [number, string][] = [
    [step.link, 'the link'],
    [own - step.forward, 'the batch, whose work is small beside that of dividing it'],
    [outside - partTime, 'the work outside the model, such as the data loader and the optimizer'],
    [partTime, `the part of ${part?.name} that stays whole`]
  ]
  const [time, name] = limits.reduce((a, b) => (b[0] > a[0] ? b : a))
  const limit =
    main.rows < main.devices ? `the batch of ${main.rows} rows` : `${name}, with ${Math.round((100 * time) / step.seconds)} % of a step`

  const share = `, with ${Math.round((100 * step.computed) / (step.computed + outside))} % of a step's work; the limit is ${limit}`
  if (elapsed === undefined) return `${counts}${share}; a step took ${seconds(step.seconds)}`
  // The whole calls are the first few, and may be slow for that reason. The parts' own times set a limit.
  const alone = Math.min(...main.whole, main.isTrimmed && main.whole.length > 0 ? Number.POSITIVE_INFINITY : step.computed + outside)
  const gain = (elapsed - main.allSeconds + alone * main.timedCalls) / Math.max(elapsed, main.allSeconds)
  const speed = `the whole run had about ${(Math.floor(20 * gain) / 20).toFixed(2)} times the speed of one device`
  return `${counts}${share}; a step took ${seconds(step.seconds)} instead of ${seconds(alone)}, and ${speed}`
}
