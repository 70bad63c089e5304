/** The versions of an interpreter's packages by their normalized names. The interpreter's own version is that of `python`. */
export type Packages = Record<string, string>

/** These install other packages, and have no effect on a job. */
const INSTALLERS = ['pip', 'setuptools', 'wheel']
const MAX_NAMED_PACKAGES = 8

/** Lists how the packages that were found differ from the wanted ones, the most important first. It returns undefined if they do not. */
export function describeDifferences(wanted: Packages, found: Packages): string | undefined {
  const [expected, actual] = [new Map(Object.entries(wanted)), new Map(Object.entries(found))]
  const names = [...new Set(['torch', 'python', ...[...expected.keys(), ...actual.keys()].sort()])]
  const [changed, missing, added]: [string[], string[], string[]] = [[], [], []]
  for (const name of names) {
    const [theirs, ours] = [expected.get(name), actual.get(name)]
    if (theirs === ours || INSTALLERS.includes(name)) continue
    if (ours === undefined) missing.push(`${name} ${theirs} is missing`)
    else if (theirs === undefined) added.push(`${name} ${ours} is extra`)
    else changed.push(`${name} is ${ours} instead of ${theirs}`)
  }
  const all = [...changed, ...missing, ...added]
  if (all.length === 0) return undefined
  const rest = all.length > MAX_NAMED_PACKAGES ? `, and ${all.length - MAX_NAMED_PACKAGES} more` : ''
  return all.slice(0, MAX_NAMED_PACKAGES).join(', ') + rest
}
