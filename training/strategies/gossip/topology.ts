import { rendezvousOrder } from '../../../common/index.ts'

/**
 * Communication graphs as pure functions of the participants' names, so that trainers with the same view agree without messages.
 * `names` is sorted and includes `self`. No result includes `self`.
 */

/** The undirected graphs. */
export const graphNames = ['complete', 'ring', 'exponential', 'grid', 'random-regular'] as const
export type GraphName = (typeof graphNames)[number]

/** The schedules in which every trainer sends to one peer and receives from one peer per round. */
export const scheduleNames = ['exponential', 'ring', 'complete'] as const
export type ScheduleName = (typeof scheduleNames)[number]

const mod = (a: number, n: number) => ((a % n) + n) % n

/**
 * The neighbours of `self` in a static, symmetric graph.
 *
 * - `complete`: all other trainers
 * - `ring`: the left and the right neighbour
 * - `exponential`: the trainers at distance 2^k in both directions
 * - `grid`: the four neighbours on a torus with r rows, where r is the largest divisor of n up to √n
 * - `random-regular`: both neighbours on each of two random cycles seeded by `key`. The degree is 4, or less where the cycles overlap.
 */
export function neighboursOf(graph: GraphName, names: readonly string[], self: string, key: string): string[] {
  const n = names.length
  const i = names.indexOf(self)
  const at = (index: number) => names[mod(index, n)]!
  let found: string[] = []
  if (graph === 'complete') found = [...names]
  else if (graph === 'ring') found = [at(i - 1), at(i + 1)]
  else if (graph === 'exponential') for (let hop = 1; hop < n; hop *= 2) found.push(at(i - hop), at(i + hop))
  else if (graph === 'grid') {
    let rows = Math.floor(Math.sqrt(n))
    while (n % rows !== 0) rows--
    const columns = n / rows
    const [row, column] = [Math.floor(i / columns), i % columns]
    const cell = (r: number, c: number) => at(mod(r, rows) * columns + mod(c, columns))
    found = [cell(row - 1, column), cell(row + 1, column), cell(row, column - 1), cell(row, column + 1)]
  } else {
    for (const cycle of [0, 1]) {
      const order = rendezvousOrder(`${key}/${cycle}`, names)
      const place = order.indexOf(self)
      found.push(order[mod(place - 1, n)]!, order[mod(place + 1, n)]!)
    }
  }
  return [...new Set(found)].filter(name => name !== self).sort()
}

/** The number of rounds after which a schedule repeats. */
export function roundsOf(schedule: ScheduleName, n: number): number {
  return schedule === 'ring' || n < 3 ? 1 : schedule === 'complete' ? n - 1 : Math.ceil(Math.log2(n))
}

/**
 * The peers that `self` sends to and receives from in a round. Both are undefined if it is alone.
 *
 * - `exponential`: at distance 2^k, k cycling through 0 … ⌈log₂n⌉ − 1
 * - `ring`: the next; `complete`: at distance 1, 2, … n − 1 in turn
 */
export function onePeer(
  schedule: ScheduleName,
  names: readonly string[],
  self: string,
  round: number
): { to: string | undefined; from: string | undefined } {
  const n = names.length
  if (n < 2) return { to: undefined, from: undefined }
  const i = names.indexOf(self)
  const phase = mod(round, roundsOf(schedule, n))
  const hop = schedule === 'exponential' ? 2 ** phase : phase + 1
  return { to: names[mod(i + hop, n)], from: names[mod(i - hop, n)] }
}

/** The partner of `self` in a random matching seeded by `key`. It is undefined for the trainer that is left over. */
export function partnerOf(names: readonly string[], self: string, key: string): string | undefined {
  const order = rendezvousOrder(key, names)
  return order[order.indexOf(self) ^ 1]
}

/**
 * The trainers whose indices differ from those of `self` only in dimension `round` mod `dimensions`, on a grid of side ⌈n^(1/d)⌉ that is
 * filled in name order. On a full grid, averaging within these groups gives every trainer the global mean after d rounds.
 */
export function gridGroup(names: readonly string[], self: string, dimensions: number, round: number): string[] {
  let side = 1
  while (side ** dimensions < names.length) side++
  const stride = side ** mod(round, dimensions)
  const without = (index: number) => index - (Math.floor(index / stride) % side) * stride
  const mine = without(names.indexOf(self))
  return names.filter((name, index) => name !== self && without(index) === mine)
}
