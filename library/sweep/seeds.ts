/** Summarizes a sweep over seeds. Trials that differ only in their seeds repeat one setting, so the best of them is merely the luckiest. */
import { formatCsv } from '../../common/text/index.ts'
import type { Ranking, TrialRow } from './results.ts'
import { numberIn, type Point, withoutSeeds } from './space.ts'

/** The trials of one combination of the other values. */
export interface Setting {
  /** The varied flags without the seeds, as a user would type them. */
  flags: string
  values: Point
  /** The numbers of its trials, and how many of them have a result. */
  trials: number[]
  seeds: number
  mean?: number
  /** The sample standard deviation, if there are two results or more. */
  deviation?: number
}

/** Returns the settings from best to worst. One that lacks a result comes after the complete ones, because its worst seed may be missing. */
export function settingsOf({ ranked, higherIsBetter, resultOf }: Ranking, flagsOf: (row: TrialRow) => string): Setting[] {
  const inOrder = ranked.toSorted((a, b) => a.trial - b.trial)
  const groups = Map.groupBy(inOrder, row => JSON.stringify(withoutSeeds(row.values)))
  const settings = Array.from(groups.values(), (rows): Setting => {
    const results = rows.flatMap(row => resultOf(row) ?? [])
    const seeds = results.length
    const mean = results.reduce((sum, value) => sum + value, 0) / seeds
    const squares = new Set(results).size === 1 ? 0 : results.reduce((sum, value) => sum + (value - mean) ** 2, 0)
    return {
      flags: flagsOf(rows[0]),
      values: withoutSeeds(rows[0].values),
      trials: rows.map(row => row.trial),
      seeds,
      ...(seeds > 0 && { mean }),
      ...(seeds > 1 && { deviation: Math.sqrt(squares / (seeds - 1)) })
    }
  })
  const gapOf = ({ seeds, trials }: Setting): number => (seeds === 0 ? 2 : Number(seeds < trials.length))
  return settings.sort((a, b) => gapOf(a) - gapOf(b) || (higherIsBetter ? -1 : 1) * ((a.mean ?? 0) - (b.mean ?? 0)))
}

export function settingsCsv(settings: readonly Setting[]): string {
  return formatCsv(
    settings.map(({ values, trials, seeds, mean = null, deviation = null }) => ({
      ...Object.fromEntries(Object.entries(values).map(([name, value]) => [`param_${name}`, numberIn(value) ?? value])),
      trials: trials.length,
      seeds,
      mean,
      deviation
    }))
  )
}
