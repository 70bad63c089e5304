import { rendezvousOwner } from '../../../../common/index.ts'
import { sliceBounds } from '../../collectives/schedules.ts'
import { type Coding, mostWords } from '../../compression/coding.ts'
import type { Range, StrategyEffect, StrategyOptions } from '../strategy.ts'
import type { Account, ShardMessage } from './shard-messages.ts'

/** A gradient that has come to the owner of its shard, and what it works on. */
export interface Arrival {
  /** The shard's parameters. */
  master: Range
  /** The rule's own arrays, zeros at first. */
  aux: Range[]
  /** The pieces of what was pushed; the first is the rule's to spoil, and so is `scratch`. */
  pieces: Range[]
  scratch: Range
  /** τ: updates of the shard since the copy that the gradient was computed on. */
  staleness: number
  rate: number
  /** λ: trainers that take part. */
  trainers: number
  /** Gradients summed since the last update, this one included. */
  count: number
  /** Updates of the shard that the rule's arrays have seen, and all there were: a resume or an owner's death begins the arrays anew. */
  updates: number
  clock: number
}

/** What tells one strategy of member-owned shards from another. */
export interface ShardVariant<O> {
  name: string
  /** Options beside `shards`, `slots` and those of codecs. */
  known: readonly string[]
  options(options: StrategyOptions): O
  /** Arrays as long as the model that an owner keeps beside the parameters. */
  aux: number
  /** Arrays as long as the model that a trainer keeps for itself. */
  local?: number
  /** Arrays that a push holds: the gradient, and what `payload` puts behind it. @default 1 */
  pieces?: number
  /** What is pushed is no update but the parameters themselves, which no codec may touch. */
  whole?: boolean
  /** Steps between two pushes, and between two fetches. */
  every(options: O): { push: number; fetch: number }
  /** What is pushed, before the local step; the mean gradient where absent. */
  payload?(options: O, parts: LocalParts): StrategyEffect[]
  /** What is pushed, after the local step. */
  pushed?(options: O, parts: LocalParts): StrategyEffect[]
  /** The local step; where absent, and without `optimizer`, the local copy changes by what is fetched alone. */
  localStep?(options: O, parts: LocalParts): StrategyEffect[]
  /** The local step is that of the job's optimizer. */
  optimizer?: boolean
  /** A shard came back: what becomes of the local copy; it is overwritten where absent. */
  fetched?(options: O, into: Range, from: Range): StrategyEffect[]
  /** The owner's rule. @returns whether it made an update, which the shard's clock counts */
  arrived(options: O, arrival: Arrival): { effects: StrategyEffect[]; updated: boolean }
  /** What makes an update of a sum that is short of its gradients, at the end of the run. */
  finish?(options: O, arrival: Pick<Arrival, 'master' | 'aux' | 'rate' | 'count'>): StrategyEffect[]
  /** Gradients that one update is made of, where so many trainers take part. @default 1 */
  gathers?(options: O, trainers: number): number
  /** The owner answers with the shard as it was before the push. */
  before?: boolean
  /** SSP: how far the fastest trainer may be ahead of the slowest. */
  bound?(options: O): number
}

/** Arrays of a trainer's own, each as long as the model. */
export interface LocalParts {
  /** Gradients of the summed loss, and the float they are divided by. */
  gradients: Range
  denominator: Range
  parameters: Range
  /** What is pushed, piece by piece. */
  outgoing: Range[]
  local: Range[]
  rate: number
  /** The first step after a push. */
  first: boolean
}

/** What this trainer waits for from the owner of a shard. */
export interface Request {
  kind: 'push' | 'exchange' | 'fetch'
  shard: number
  owner: string
  attempt: number
  /** Pieces of the gradient that are on their way. */
  sending: Set<string>
  landed: boolean
  clock: number | undefined
  /** The owner has the gradient. */
  done: boolean
  /** A transfer broke; a piece of the gradient. */
  broken: boolean
  lost: boolean
  /** Times it was asked again. */
  told: number
  /** Names of its transfers; none where the owner is this trainer. */
  pieces: string[]
  reply: string
}

/** What has come to an owner. */
export interface Incoming extends ShardMessage {
  from: string
  slot: number | undefined
  /** Transfers of its gradient that are still to land; and whether all have. */
  missing: Set<string>
  landed: boolean
}

/**
 * A shard that this trainer owns. `updates`: by this owner and those whose arrays it took over, 0 where they began anew; `count`: gradients in the sum
 * that makes the next one; `last`: number of the last request applied, by trainer.
 */
export interface Owned extends Account {
  clock: number
  /** Number of the last request applied, of the trainers that are waited for: not of one at rest, nor of one not heard of yet. */
  progress: Map<string, number>
  /** Transfer of the last answer that has arrived, by trainer. */
  answered: Map<string, string>
  /** Answers that wait for the slowest. */
  held: Incoming[]
  /** That the last gradient came with; absent until one has. */
  rate?: number
  /** Not yet whole: who was asked, and what they have. */
  rebuilding?: {
    asked: Set<string>
    /** With the account where it is the owner's own. */
    best: { from: string; clock: number; account?: Account }
    giving?: Set<string>
    /** Times that those who have not answered, or not given, were asked again. */
    again: number
  }
}

export interface ShardsState<O = unknown> {
  options: O
  variant: ShardVariant<O>
  shards: number
  slots: number
  coding: Coding | undefined
  self: string
  job: string
  /** Floats of the model that are trained, and of all. */
  size: number
  whole: number
  generation: number
  phase: 'new' | 'joining' | 'training' | 'leaving' | 'left' | 'frozen'
  step: number
  rate: number
  neighbours: string[]
  taking: Set<string>
  /** Live trainers that leave: they own nothing new, and have their shards until these are taken over. */
  leavers: Set<string>
  /** This trainer leaves as soon as its own requests are done; then who has not said that it may go. */
  leaves: boolean
  awaited: Set<string>
  /** Live trainers that have not answered this one's hello. */
  unheard: Set<string>
  /** Requests of the present step, by shard. */
  requests: Request[]
  /** Number of the last request; and what it is with the others, as far as an owner has said that this trainer is behind. */
  seq: number
  others: number
  /** Clock of the last fetched copy of each shard. */
  clocks: number[]
  resting: boolean
  /** The epochs are over: the open sum is pushed, then everybody's is awaited, then the model is fetched. */
  ending: 'no' | 'pushing' | 'waiting' | 'fetching' | 'over'
  /** Trainers whose last gradient is with its owners. */
  ended: Set<string>
  owned: Map<number, Owned>
  incoming: Incoming[]
  freeLandings: number[]
  /** Copies of shards that peers read, by slot: the transfers, and whose they are. */
  replies: { sending: Map<string, { to: string; shard: number; seq: number }> }[]
  /** Shards on their way to a new owner, by transfer: from a place for replies, or from where the shard lies. */
  giving: Map<string, { to: string; shard: number; slot: number | undefined }>
}

/** Floats of the longest shard. */
export const longest = ({ size, shards }: { size: number; shards: number }) => Math.ceil(size / shards) + 1

/** Shard s of `array` copies of the model that begin at `base` of `arena`. */
export function part({ shards, size }: ShardsState, shard: number, arena: Range['arena'], base = 0, array = 0): Range {
  const [start, end] = sliceBounds(shard, shards, size)
  return { arena, offset: base + array * size + start, length: end - start }
}

/** A loop, since it runs with every message: `Array.from` stood out in profiles of simulations. */
function ranges(count: number, range: (i: number) => Range): Range[] {
  const all: Range[] = []
  for (let i = 0; i < count; i++) all.push(range(i))
  return all
}

export const masterOf = (s: ShardsState, shard: number) => part(s, shard, 'state')
/** The last fetched copy, whatever became of the local one. */
export const copyOf = (s: ShardsState, shard: number) => part(s, shard, 'state', 0, 1)
export const auxOf = (s: ShardsState, shard: number) => ranges(s.variant.aux, i => part(s, shard, 'state', 0, 2 + i))
export const localOf = ({ variant, size }: ShardsState): Range[] =>
  ranges(variant.local ?? 0, i => ({ arena: 'state', offset: (2 + variant.aux + i) * size, length: size }))
export const piecesOf = (s: ShardsState) => s.variant.pieces ?? 1

/** What the local step and the push work on. */
export function partsOf(state: ShardsState): LocalParts {
  const { size, whole, rate, step, variant, options } = state
  return {
    gradients: { arena: 'gradients', offset: 0, length: size },
    denominator: { arena: 'gradients', offset: whole + 1, length: 1 },
    parameters: { arena: 'parameters', offset: 0, length: size },
    outgoing: ranges(piecesOf(state), i => ({ arena: 'outgoing', offset: i * size, length: size })),
    local: localOf(state),
    rate,
    first: step % variant.every(options).push === 0
  }
}

/** Floats of a piece in a slot: of the shard, or of the words it travels as. */
export const slotFloats = (s: Pick<ShardsState, 'coding' | 'size' | 'shards'>) =>
  Math.max(longest(s), s.coding === undefined ? 0 : mostWords(s.coding, longest(s)))

/** Where the pieces of incoming push number `slot` land, behind the landings of the own fetches. */
export function slotOf(s: ShardsState, shard: number, slot: number): Range[] {
  const { length } = masterOf(s, shard)
  const each = slotFloats(s)
  return ranges(piecesOf(s), i => ({
    arena: 'landing',
    offset: s.size + (slot * piecesOf(s) + i) * each,
    length
  }))
}

/** Reply slot number `slot`, behind what is pushed; the scratch of rules is the one behind the last. */
export function replyOf(s: ShardsState, shard: number, slot: number): Range {
  return { arena: 'outgoing', offset: piecesOf(s) * s.size + slot * longest(s), length: masterOf(s, shard).length }
}

/** Who owns a shard: the first of those that take part in rendezvous order, so that a change of them moves only what it must. */
export function ownerOf({ job, taking }: ShardsState, shard: number): string | undefined {
  return rendezvousOwner(`${job}/shard/${shard}`, taking)
}

export const transferOf = (kind: 'g' | 'r', piece: number, shard: number, seq: number, attempt: number, client: string) =>
  `${kind}${piece}.${shard}.${seq}.${attempt}.${client}`
