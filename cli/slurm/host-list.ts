import { InvalidParametersError } from '../../common/index.ts'

/**
 * Returns the first `limit` names of a Slurm host list, such as `gpu[008-011,20],rack[1-2]n[1-4]`.
 *
 * @throws InvalidParametersError if the list is malformed
 */
export function firstHosts(list: string, limit: number): string[] {
  // Commas inside brackets separate ranges, not hosts.
  const patterns = list.split(/,(?![^[]*\])/)
  if (!patterns.every(pattern => /^([\w.-]|\[\d+(-\d+)?(,\d+(-\d+)?)*\])+$/.test(pattern))) {
    throw new InvalidParametersError(`cannot read Slurm's host list '${list.slice(0, 100)}'; pass --no-slurm and name a member with --peer`)
  }
  const hosts: string[] = []
  for (const pattern of patterns) for (const host of expand(pattern)) if (hosts.push(host) === limit) return hosts
  return hosts
}

function* expand(pattern: string): Generator<string> {
  const [, prefix, ranges, rest] = /^([^[]*)\[([^\]]*)\](.*)$/.exec(pattern) ?? []
  if (ranges === undefined) return yield pattern
  for (const range of ranges.split(',')) {
    const [first, last = first] = range.split('-')
    for (let n = Number(first); n <= Number(last); n++) yield* expand(`${prefix}${String(n).padStart(first.length, '0')}${rest}`)
  }
}

/** Returns the entry at `index` of a list of counts in which `2(x3),1` stands for `2,2,2,1`, or undefined if there is none. */
export function countAt(list: string, index: number): number | undefined {
  let passed = 0
  for (const [, count, times = 1] of list.matchAll(/(\d+)(?:\(x(\d+)\))?/g)) {
    passed += Number(times)
    if (index < passed) return Number(count)
  }
  return undefined
}
