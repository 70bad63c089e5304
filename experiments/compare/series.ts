import type { Experiment } from './types.ts'

/** The minimum number of different trainer counts in a series. */
const MIN_SERIES_POINTS = 3

/** Variants whose labels differ only in their number of trainers, such as `weak, 1` to `weak, 32`. */
export interface Series {
  /** The label without the number. */
  name: string
  /** The variants, in ascending order of their number of trainers. */
  members: { label: string; trainers: number }[]
}

/** Returns an experiment's series. If a label has its number twice (`H = 8, 8`), the name that the most variants share is used. */
export function seriesOf({ strategies, trainers: all }: Experiment): Series[] {
  const possible = strategies.map(({ label, strategy, trainers = all }) => {
    const places = [...label.matchAll(new RegExp(` on ${trainers} trainers?\\b|[\\s,:=]*\\b${trainers}\\b`, 'g'))]
    const names = places.map(({ 0: text, index }) => (label.slice(0, index) + label.slice(index + text.length)).trim() || strategy)
    return { label, trainers, names }
  })
  const shared = (name: string) => possible.filter(({ names }) => names.includes(name)).length
  const byName = Map.groupBy(
    possible.filter(({ names }) => names.length > 0),
    ({ names }) => names.reduce((a, b) => (shared(b) > shared(a) ? b : a))
  )
  return [...byName]
    .filter(([, members]) => new Set(members.map(m => m.trainers)).size >= MIN_SERIES_POINTS)
    .map(([name, members]) => ({ name, members: members.toSorted((a, b) => a.trainers - b.trainers) }))
}
