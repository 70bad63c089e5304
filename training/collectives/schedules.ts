import { InvalidParametersError } from '../../common/index.ts'

/**
 * One step of a rank's schedule for one slice. `reduce` adds a peer's partial sum to the local one, `place` overwrites the local one with a
 * peer's complete sum, and `send` sends the current contents. `peer` is a rank. Both ends of a transfer have the same `step`, which
 * increases after every receive and never decreases.
 */
export type Action = { peer: number; step: number } & ({ kind: 'reduce' } | { kind: 'place' } | { kind: 'send'; phase: 'reduce' | 'place' })

/** An allreduce algorithm. The array has one slice per rank, and `program` returns the schedule that a rank runs for a slice. */
export interface Algorithm {
  name: string
  program(slice: number, rank: number, world: number): Action[]
  /** The order in which a rank should start sending the slices. */
  order(rank: number, world: number): number[]
  /** Present if the ranks of each node are summed before any data crosses the network. */
  inside?: {
    /** The ranks on the same node as `rank`, in ascending order. The first one exchanges with other nodes. */
    node(rank: number): number[]
    /** The part of the algorithm that remains once each node has its sum. */
    across: Algorithm
  }
}

/** Slice r of n floats over p ranks is [⌊r·n/p⌋, ⌊(r+1)·n/p⌋). */
export function sliceBounds(slice: number, world: number, length: number): [number, number] {
  return [Math.floor((slice * length) / world), Math.floor(((slice + 1) * length) / world)]
}

/** The exact logarithm of a power of two. Math.log2 is not guaranteed to be exact. */
const log2 = (n: number) => 31 - Math.clz32(n)

const mod = (a: number, n: number) => ((a % n) + n) % n

/**
 * Ring allreduce. Slice j starts at rank j+1 and travels around the ring, and every rank adds its own data. Rank j comes last and holds the
 * sum, added in the order j+1, j+2, …, j (mod p). The sum then travels around once more. This takes 2(p−1) steps, and every rank sends
 * 2(p−1)/p·n floats if p divides n.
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
 * Recursive halving followed by recursive doubling; p must be a power of two. For each bit of the rank, from the highest down, a rank
 * exchanges half of its remaining slices with the partner that differs in that bit, until it holds one slice. The sums then travel back the
 * same way. This takes 2·log₂p steps and sends as many bytes as the ring.
 *
 * The additions form a binary tree in which ranks that differ in the highest bit are added first.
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
 * Recursive doubling, for small arrays; p must be a power of two. For each bit of the rank, from the lowest up, a rank swaps its partial
 * sum with the partner that differs in that bit, and both add. This takes log₂p steps of n floats each. Addition is commutative, so both
 * partners get the same bits. The additions form a binary tree in which ranks that differ in the lowest bit are added first.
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
 * Hierarchical allreduce. The first rank of each node sums that node's ranks in order, these leaders run a ring allreduce, and each leader
 * broadcasts the result within its node. Only the leaders use the network.
 *
 * @param nodes - the node of each rank
 */
export function hierarchical(nodes: readonly string[]): Algorithm {
  const ranksByNode = Map.groupBy(nodes.keys(), rank => nodes[rank])
  const firsts = [...ranksByNode.values()].map(ranks => ranks[0]!)
  const node = (rank: number) => ranksByNode.get(nodes[rank]) ?? []
  const order = (_rank: number, world: number) => Array.from({ length: world }, (_, slice) => slice)
  const most = Math.max(0, ...firsts.map(first => node(first).length))
  const last = most + 2 * firsts.length
  const across: Algorithm = {
    name: 'across',
    program(slice, rank) {
      if (node(rank)[0] !== rank) return []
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

/** Up to this many floats, latency matters more than bandwidth. */
const SMALL_ARRAY_FLOATS = 4096

/** The default algorithm name. The choice depends only on the world size and the array length, so all ranks choose alike. */
export const AUTO = 'auto'

/** The valid values of the option `algorithm`. */
export const algorithmNames: readonly string[] = [AUTO, ring.name, halvingDoubling.name, recursiveDoubling.name, 'hierarchical']

/** The inputs to the choice of an algorithm. They are equal on all ranks. */
export interface ReductionShape {
  /** The node of each rank. A rank whose node is unknown counts as a node of its own. */
  nodes: readonly (string | undefined)[]
  /** The array length in floats. */
  length: number
}

export function reductionShapeOf(members: readonly { node?: string }[], length: number): ReductionShape {
  return { nodes: members.map(m => m.node), length }
}

/**
 * Returns the algorithm called `name`, or the ring if the group does not allow it: halving-doubling and recursive doubling need a power of
 * two, and `hierarchical` needs a node with at least two ranks. `auto` selects recursive doubling up to 4,096 floats and halving-doubling
 * above. It never selects `hierarchical`, whose order of additions depends on the placement of the ranks and is therefore not reproducible.
 *
 * @throws InvalidParametersError if the name is unknown
 */
export function algorithmNamed(name: string, { nodes, length }: ReductionShape): Algorithm {
  const world = nodes.length
  const binary = (world & (world - 1)) === 0
  const named = nodes.map((node, rank) => node ?? `rank ${rank}`)
  const distinct = new Set(named).size
  if (name === ring.name) return ring
  if (name === halvingDoubling.name) return binary ? halvingDoubling : ring
  if (name === recursiveDoubling.name) return binary ? recursiveDoubling : ring
  if (name === 'hierarchical') return distinct < world ? hierarchical(named) : ring
  if (name === AUTO) return binary ? (length <= SMALL_ARRAY_FLOATS ? recursiveDoubling : halvingDoubling) : ring
  throw new InvalidParametersError(`unknown allreduce algorithm '${name.slice(0, 100)}'; choose one of ${algorithmNames.join(', ')}`)
}
