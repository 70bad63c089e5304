/** Says at the end of a script how much of its step was divided, what limited it, and what the whole run has gained. */

/** The counts and the times of one site so far. */
export interface Totals {
  name: string
  calls: number
  dividedCalls: number
  /** The time from each of `timedCalls` calls to the next. */
  allSeconds: number
  timedCalls: number
  /** The time that the passes of the divided calls have taken, that of all their parts together, and that which the link has added. */
  insideSeconds: number
  computedSeconds: number
  linkSeconds: number
  /** Those of the latest divided call. */
  rows: number
  devices: number
  /** Whether its parts together do less than the whole call would. */
  isTrimmed: boolean
}

export interface History extends Totals {
  /** The shortest time from one whole call to the next, or Infinity, and the typical one for divided calls, or NaN. */
  whole: number
  divided: number
  /** The time of a call that the checks keep whole, or 0. */
  wholeCall: number
}

export function seconds(value: number): string {
  return value < 1 ? `${Number((1000 * value).toPrecision(2))} ms` : `${Number(value.toPrecision(3))} s`
}

/** @param elapsed - the script's whole time, if some calls have run alone for comparison */
export function describeRun(sites: readonly History[], elapsed: number | undefined): string {
  const total = (key: 'calls' | 'dividedCalls'): number => sites.reduce((sum, site) => sum + site[key], 0)
  const counts = `divided ${total('dividedCalls')} of ${total('calls')} calls`
  const [main] = sites.filter(site => site.divided > 0).sort((a, b) => b.insideSeconds - a.insideSeconds)
  if (main === undefined) return counts
  // A step lasts from one call of the main site to the next. The other sites count with their mean over the run.
  const perStep = (key: 'insideSeconds' | 'computedSeconds' | 'linkSeconds', among = sites): number =>
    among.reduce((sum, site) => sum + (site.dividedCalls && (site[key] / site.dividedCalls) * (site.calls / main.calls)), 0)
  const [computed, link] = [perStep('computedSeconds'), perStep('linkSeconds')]
  const outside = Math.max(0, main.divided - perStep('insideSeconds'))

  const ownTime = (site: History): number => {
    const inner = sites.filter(({ name }) => name.startsWith(`${site.name.split(' ')[0]}.`))
    return Math.min(outside, (site.wholeCall * site.calls) / main.calls - perStep('insideSeconds', inner))
  }
  const [part] = sites.filter(site => site.wholeCall > 0).sort((a, b) => ownTime(b) - ownTime(a))
  const partTime = part === undefined ? 0 : Math.max(0, ownTime(part))
  const limits: [number, string][] = [
    [link, 'the link'],
    [outside - partTime, 'the work outside the model, such as the data loader'],
    [partTime, `the part of ${part?.name} that stays whole`]
  ]
  const [time, name] = limits.reduce((a, b) => (b[0] > a[0] ? b : a))
  const limit =
    main.rows < main.devices ? `the batch of ${main.rows} rows` : `${name}, with ${Math.round((100 * time) / main.divided)} % of a step`

  const share = `, with ${Math.round((100 * computed) / (computed + outside))} % of a step's work; the limit is ${limit}`
  if (elapsed === undefined) return `${counts}${share}; a step took ${seconds(main.divided)}`
  // The whole calls are the first few, and may be slow for that reason. The parts' own times set a limit.
  const alone = Math.min(main.whole, main.isTrimmed && main.whole < Infinity ? Infinity : computed + outside)
  const gain = (elapsed - main.allSeconds + alone * main.timedCalls) / Math.max(elapsed, main.allSeconds)
  const speed = `the whole run had about ${(Math.floor(20 * gain) / 20).toFixed(2)} times the speed of one device`
  return `${counts}${share}; a step took ${seconds(main.divided)} instead of ${seconds(alone)}, and ${speed}`
}
