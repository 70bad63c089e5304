import { InvalidParametersError } from '../../../common/index.ts'

/**
 * What one rank does with one slice of an allreduce, in order: `reduce` adds a peer's partial sum to the own, `place` overwrites the
 * own with a peer's whole sum, `send` hands on what is there. Peers are ranks. Both ends of a transfer have the same `step`, which rises behind
 * every receipt and never falls.
 */
export type Action = { peer: number; step: number } & ({ kind: 'reduce' } | { kind: 'place' } | { kind: 'send'; phase: 'reduce' | 'place' })

/** An algorithm of allreduce, as the program that rank `rank` of `world` runs on slice `slice` of `world`. */
export interface Algorithm {
  name: string
  program(slice: number, rank: number, world: number): Action[]
  /** Slices in the order in which a rank is to send them first. */
  order(rank: number, world: number): number[]
  /** Where the ranks of a node are summed before any goes across. */
  inside?: {
    /** Ranks of the node of `rank`, in order; the first one goes across. */
    node(rank: number): number[]
    /** What is left when each node has its sum. */
    across: Algorithm
  }
}

/** Slice r of n floats over p ranks is [⌊r·n/p⌋, ⌊(r+1)·n/p⌋). */
export function sliceBounds(slice: number, world: number, length: number): [number, number] {
  return [Math.floor((slice * length) / world), Math.floor(((slice + 1) * length) / world)]
}

/** Of a power of two; exact, which Math.log2 need not be. */
const log2 = (n: number) => 31 - Math.clz32(n)

const mod = (a: number, n: number) => ((a % n) + n) % n

/**
 * Ring: slice j starts at rank j+1 and goes round; every rank adds its own, rank j is last and holds the sum, added in the order
 * j+1, j+2, …, j (mod p). It then goes round once more. 2(p−1) steps; every rank sends 2(p−1)/p·n floats where p divides n.
 *
 * @see Patarasuk & Yuan 2009, bandwidth-optimal all-reduce
 */
export const ring: Algorithm = {
  name: 'ring',
  program(slice, rank, world) {
    if (world === 1) return []
    const left = mod(rank - 1, world)
    const right = mod(rank + 1, world)
    const hop = mod(rank - slice - 1, world)
    const actions: Action[] = []
    if (hop > 0) actions.push({ kind: 'reduce', peer: left, step: hop - 1 })
    if (rank === slice) {
      actions.push({ kind: 'send', peer: right, phase: 'place', step: hop })
      return actions
    }
    actions.push({ kind: 'send', peer: right, phase: 'reduce', step: hop }, { kind: 'place', peer: left, step: world - 1 + hop })
    if (right !== slice) actions.push({ kind: 'send', peer: right, phase: 'place', step: world + hop })
    return actions
  },
  order: (rank, world) => Array.from({ length: world }, (_, hop) => mod(rank - 1 - hop, world))
}

/**
 * Recursive halving, then doubling: with the partner at each bit of the rank, from the highest down, exchange halves of what one still
 * holds, until each holds one slice; then back. 2·log₂p steps and the ring's bytes; p a power of two.
 *
 * The sum of slice j is a tree over the bits: the halves of the group that differ in the highest bit are added first.
 *
 * @see Thakur, Rabenseifner & Gropp 2005, Rabenseifner's algorithm
 */
export const halvingDoubling: Algorithm = {
  name: 'halving-doubling',
  program(slice, rank, world) {
    const differ = rank ^ slice
    const actions: Action[] = []
    const halving = (bit: number) => ({ peer: rank ^ bit, step: log2(world / bit) - 1 })
    const doubling = (bit: number) => ({ peer: rank ^ bit, step: log2(world * bit) })
    let bit = world >> 1
    for (; bit > 0 && (differ & bit) === 0; bit >>= 1) actions.push({ kind: 'reduce', ...halving(bit) })
    let up = 1
    if (bit > 0) {
      actions.push({ kind: 'send', phase: 'reduce', ...halving(bit) }, { kind: 'place', ...doubling(bit) })
      up = bit << 1
    }
    for (; up < world; up <<= 1) actions.push({ kind: 'send', phase: 'place', ...doubling(up) })
    return actions
  },
  order: (rank, world) => Array.from({ length: world }, (_, i) => rank ^ (world - 1 - i))
}

/**
 * Recursive doubling, for what is small: with the partner at each bit of the rank, from the lowest up, swap what one has and add.
 * log₂p steps of all n floats; p a power of two. Addition commutes, so both of a pair have the same bits: a tree over the bits, the ranks that
 * differ in the lowest bit added first.
 *
 * @see Thakur, Rabenseifner & Gropp 2005
 */
export const recursiveDoubling: Algorithm = {
  name: 'recursive-doubling',
  program(_slice, rank, world) {
    const actions: Action[] = []
    for (let step = 0; 1 << step < world; step++) {
      const peer = rank ^ (1 << step)
      actions.push({ kind: 'send', peer, phase: 'reduce', step }, { kind: 'reduce', peer, step })
    }
    return actions
  },
  order: (_rank, world) => Array.from({ length: world }, (_, slice) => slice)
}

/**
 * Inside before across: the first rank of each node adds up its node's ranks in their order, the first ranks sum over a ring, and each
 * hands the whole to its node. Only one rank a node sends over the network, what a ring of as many ranks as nodes sends.
 *
 * @param nodes - of each rank
 */
export function hierarchical(nodes: readonly string[]): Algorithm {
  const firsts = nodes.flatMap((node, rank) => (nodes.indexOf(node) === rank ? [rank] : []))
  const node = (rank: number) => nodes.flatMap((name, r) => (name === nodes[rank] ? [r] : []))
  const order = (_rank: number, world: number) => Array.from({ length: world }, (_, slice) => slice)
  const most = Math.max(0, ...firsts.map(first => node(first).length))
  const last = most + 2 * firsts.length
  const across: Algorithm = {
    name: 'across',
    program(slice, rank) {
      if (!firsts.includes(rank)) return []
      const program = ring.program(slice % firsts.length, firsts.indexOf(rank), firsts.length)
      return program.map((action): Action => ({ ...action, peer: firsts[action.peer]!, step: most + action.step }))
    },
    order
  }
  return {
    name: 'hierarchical',
    program(slice, rank, world) {
      const [leader, ...others] = node(rank)
      if (leader !== rank) {
        return [
          { kind: 'send', peer: leader!, phase: 'reduce', step: others.indexOf(rank) },
          { kind: 'place', peer: leader!, step: last }
        ]
      }
      return [
        ...others.map((peer, step): Action => ({ kind: 'reduce', peer, step })),
        ...across.program(slice, rank, world),
        ...others.map((peer): Action => ({ kind: 'send', peer, phase: 'place', step: last }))
      ]
    },
    order,
    inside: { node, across }
  }
}

/** Up to so many floats a sum is a matter of steps, not of bytes. */
const SMALL = 4096

/** The algorithm that the group decides: the same on all ranks, since all have the same members and floats. What a job has that names none. */
export const byGroup = 'auto'

/** What a job may name as `algorithm`. */
export const algorithmNames: readonly string[] = [byGroup, ring.name, halvingDoubling.name, recursiveDoubling.name, 'hierarchical']

/** What the choice of an algorithm may depend on: the same on all ranks. */
export interface Reduction {
  /** Of each rank; a rank whose node is not known stands alone. */
  nodes: readonly (string | undefined)[]
  /** Floats. */
  length: number
}

/** @returns the number of ranks and their nodes, of a group's members */
export function reductionOf(members: readonly { node?: string }[], length: number): Reduction {
  return { nodes: members.map(m => m.node), length }
}

/**
 * The algorithm called `name`, as far as the group allows it: the two over bits need a power of two, and are the ring elsewhere; so is
 * `hierarchical` where no node has two ranks. `auto`: recursive doubling up to 4,096 floats, else
 * halving-doubling; never hierarchical, whose additions follow the nodes that ranks happen to lie on: the same job run again would have other bits.
 *
 * @throws InvalidParametersError that lists the known names
 */
export function algorithmNamed(name: string, { nodes, length }: Reduction): Algorithm {
  const world = nodes.length
  const binary = (world & (world - 1)) === 0
  const named = nodes.map((node, rank) => node ?? `rank ${rank}`)
  const distinct = new Set(named).size
  if (name === ring.name) return ring
  if (name === halvingDoubling.name) return binary ? halvingDoubling : ring
  if (name === recursiveDoubling.name) return binary ? recursiveDoubling : ring
  if (name === 'hierarchical') return distinct < world ? hierarchical(named) : ring
  if (name === byGroup) return binary ? (length <= SMALL ? recursiveDoubling : halvingDoubling) : ring
  throw new InvalidParametersError(`no allreduce algorithm is called '${name.slice(0, 100)}'; choose one of ${algorithmNames.join(', ')}`)
}
