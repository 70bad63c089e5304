// Decides where the key of a WebDataset member ends. By the convention, that is at the first dot of its file name, so `7.left.jpg` is a part
// of the sample `7`. But keys often contain dots too, as in `cat.7.jpg`.

/** `mixed` decides for each run of adjacent members whose names are the same up to the first dot. */
export type KeyRule = 'first-dot' | 'last-dot' | 'mixed'

/** A few parts that have words for names, such as `left` and `right`, are believable even in a shard with fewer samples. */
const USUAL_PARTS = 4

export function keyOf(path: string, rule: 'first-dot' | 'last-dot'): string {
  return path.slice(0, rule === 'last-dot' ? path.lastIndexOf('.') : path.indexOf('.', path.lastIndexOf('/') + 1))
}

/** Returns what lies between the first and the last dot, with a leading dot. It is empty if the name has only one. */
export function middleOf(path: string): string {
  return /\.[^/]*(?=\.[^./]*$)/.exec(path.slice(path.lastIndexOf('/') + 1))?.[0] ?? ''
}

/** Chooses the rule from the first members of an archive. The names of parts recur in most samples, unlike pieces of keys. */
export function chooseKeyRule(paths: string[]): KeyRule {
  const runs = [...Map.groupBy(paths, path => keyOf(path, 'first-dot')).values()]
  const occurrences = runs.flatMap(run => [...new Set(run.map(middleOf))].filter(middle => middle !== ''))
  const middles = new Set(occurrences)
  const areWords = !occurrences.some(middle => /\d/.test(middle))
  const recur = 2 * occurrences.length > middles.size * runs.length
  return recur && middles.size <= Math.max(runs.length, areWords ? USUAL_PARTS : 0) ? 'first-dot' : 'mixed'
}

/**
 * Returns whether the dots in a run of members belong to keys. They do not if they only add single files, such as `7.mask.png`, to a sample
 * such as `7.jpg`. Each of the resulting samples gives the same answer when it is read by itself.
 */
export function hasDottedKeys(paths: string[]): boolean {
  const byMiddle = Map.groupBy(paths, middleOf)
  const plain = byMiddle.get('')?.length ?? 0
  const dotted = [...byMiddle].filter(([middle]) => middle !== '')
  return plain === 0 || (dotted.length > 0 && dotted.every(([, members]) => members.length > 1 && members.length >= plain))
}
