import { rendezvousOwner } from '../../../common/index.ts'
import { sliceBounds } from '../../collectives/schedules.ts'
import { type Coding, codingBy, codingOptions, maxPayloadSize } from '../../compression/coding.ts'
import { checkOptionNames, integerOption } from '../../exchange/options.ts'
import type { Range, StrategyEffect, StrategyOptions } from '../../exchange/strategy.ts'
import type { Grace, GracePeriod } from './grace-period.ts'
import type { Pacer, Push } from './pacer.ts'
import type { ShardCounters, ShardMessage } from './shard-messages.ts'

const LARGE_SHARD_FLOATS = 2 ** 22

/** The inputs of an owner's update rule for one received gradient. */
export interface Arrival {
  /** The shard's parameters. */
  master: Range
  /** The rule's own arrays, which start as zeros. */
  aux: Range[]
  /** The pieces of the push. The rule may overwrite them and `scratch`. */
  pieces: Range[]
  scratch: Range
  /** τ: the number of updates to the shard since the copy that the gradient was computed on. */
  staleness: number
  rate: number
  /** λ: the number of participating trainers. */
  trainers: number
  /** The number of gradients since the last update, including this one. */
  count: number
  /** The number of updates that the rule's arrays have seen, and the total. A resume or an owner's failure resets the arrays. */
  updates: number
  clock: number
}

/** When an owner merges a round that not all trainers have delivered. */
export interface Quorum {
  /** It waits `graceMs` after this many have delivered, and at most `patienceMs` for that. */
  size: number
  graceMs: number
  patienceMs: number
}

/** Defines a sharded strategy: its options, its local step and the owner's update rule. */
export interface ShardVariant<O> {
  name: string
  /** The option names other than `shards`, `slots`, `max-staleness` and the codec options. */
  known: readonly string[]
  /** Another name for the option `shards`. */
  shardsOption?: string
  options(options: StrategyOptions): O
  /** The number of model-sized arrays that owners keep in addition to the parameters. */
  aux: number
  /** Whether the first of those arrays survives an owner's failure, because the shard's next owner gets it with each reply. */
  mirrored?: boolean
  /** The number of model-sized arrays that each trainer keeps for itself. */
  local?: number
  /** The number of arrays in a push: the gradient and whatever `payload` adds. @default 1 */
  pieces?: number
  /** Whether a push holds parameters instead of an update, which rules out codecs. */
  whole?: boolean
  /** The number of steps between two pushes and between two fetches. Both default to 1. */
  every?(options: O): { push: number; fetch: number }
  /** Returns what decides on the exchanges instead of `every`. Only `pushed` then writes a push. */
  pacer?(options: O, shards: number): Pacer
  /** Makes the owners gather pushes in rounds, which `finish` merges. */
  quorum?(options: O): Quorum
  /** Makes the owners hold their replies for a grace period, unless it is 0. */
  grace?(options: O): Grace
  /** Writes the push before the local step. The default writes the mean gradient. */
  payload?(options: O, parts: LocalParts): StrategyEffect[]
  /** Writes the push after the local step. */
  pushed?(options: O, parts: LocalParts): StrategyEffect[]
  /** The local step. Without this and `optimizer`, only fetches change the local copy. */
  localStep?(options: O, parts: LocalParts): StrategyEffect[]
  /** Whether the job's optimizer takes the local step. */
  optimizer?: boolean
  /** Otherwise, a phrase that names the rule to the user. */
  updateRule?: string
  /** Merges a fetched shard into the local copy. The default overwrites it. */
  fetched?(options: O, into: Range, from: Range, local: Range[]): StrategyEffect[]
  /** The owner's update rule. `updated` says whether it updated the shard, which advances the shard's clock. */
  arrived(options: O, arrival: Arrival): { effects: StrategyEffect[]; updated: boolean; weight?: number }
  /** Applies an incomplete sum of gradients at the end of the run. `weight` is the sum of what `arrived` has returned for them. */
  finish?(options: O, arrival: Pick<Arrival, 'master' | 'aux' | 'rate' | 'count'> & { weight: number }): StrategyEffect[]
  /** The number of gradients in one update when `trainers` trainers participate. @default 1 */
  gathers?(options: O, trainers: number): number
  /** Whether the owner replies with the shard as it was before the push. */
  before?: boolean
  /** For SSP: how many steps the fastest trainer may be ahead of the slowest. */
  bound?(options: O): number
}

/** The model-sized arrays that a trainer uses for its local step and its push. */
export interface LocalParts {
  /** The gradients of the summed loss, and the float to divide them by. */
  gradients: Range
  denominator: Range
  parameters: Range
  /** The last fetched copy of the parameters. */
  fetched: Range
  /** The pieces of the push. */
  outgoing: Range[]
  local: Range[]
  rate: number
  /** Whether this is the first step after a push. */
  first: boolean
}

/** This trainer's pending request to the owner of one shard. */
export class Request {
  kind: 'push' | 'exchange' | 'fetch'
  shard: number
  owner: string
  /** What its message says about the push, and whether it asks for the rule's first array. */
  push: Push
  wantsMirror = false
  attempt = 0
  /** The pieces of the gradient that are in flight. */
  sending = new Set<string>()
  received = false
  clock: number | undefined
  /** Whether the owner has the gradient. */
  done = false
  /** Whether any transfer failed, and whether a piece of the gradient was lost. */
  broken = false
  lost = false
  /** The number of retries since the gradient was delivered. */
  retries = 0
  /** The transfer ids. They are empty if this trainer is the owner. */
  pieces: string[] = []
  reply = ''

  constructor(kind: Request['kind'], push: Push, owner: string) {
    this.kind = kind
    this.push = push
    this.shard = push.shard
    this.owner = owner
  }
}

/** A request that an owner has received. */
export interface Incoming extends ShardMessage {
  from: string
  /** When its message arrived. */
  beganAt: number
  slot: number | undefined
  /** The transfers of its gradient that have not arrived yet, and whether all have. */
  missing: Set<string>
  received: boolean
}

/**
 * A shard that this trainer owns. `updates` counts the updates since the rule's arrays were last reset, across owners. `count` is the
 * number of gradients in the sum for the next update. `last` holds each trainer's last applied sequence number.
 */
export interface Owned extends ShardCounters {
  clock: number
  /** The last sequence number of each trainer that the staleness bound waits for. Idle and unknown trainers are absent. */
  progress: Map<string, number>
  /** The transfer id of the last delivered reply, by trainer. */
  answered: Map<string, string>
  /** Requests whose reply waits for other trainers. */
  held: Incoming[]
  /** The sum of the weights of the `count` gradients. */
  weight: number
  /** With a quorum: whether the open round waits for it, for the rest of the trainers, or no longer. */
  round?: 'open' | 'grace' | 'due' | undefined
  grace?: GracePeriod
  /** The learning rate of the last gradient. It is absent before the first one. */
  rate?: number
  /** Present during a takeover. `asked` lists the trainers that have not answered the query yet. */
  rebuilding?: {
    asked: Set<string>
    /** The newest known copy. It has an `account` if it is a previous owner's master copy. */
    best: { from: string; clock: number; account?: ShardCounters }
    giving?: Set<string>
    /** The number of retries so far. */
    again: number
  }
}

export class ShardsState<O = unknown> {
  options: O
  variant: ShardVariant<O>
  shards: number
  slots: number
  coding: Coding | undefined
  /** An owner drops a gradient that is staler than this. */
  maxStaleness: number
  pacer: Pacer | undefined
  /** Whether a step has been requested whose gradients have not arrived yet. */
  isComputing = false
  /** The shards whose first array of the rule this trainer has from their owner's latest reply. */
  mirrors = new Set<number>()
  /** The time of the event that is being handled. */
  now = 0
  self = ''
  job = ''
  /** The number of floats in the model without and with its running statistics. */
  size = 0
  whole = 0
  generation = -1
  phase: 'new' | 'joining' | 'training' | 'leaving' | 'left' | 'frozen' = 'new'
  step = 0
  rate = 0
  neighbours: string[] = []
  participants = new Set<string>()
  /** Live trainers that are leaving. They get no new shards, and keep their current ones until those are taken over. */
  leavers = new Set<string>()
  /** Whether this trainer leaves once its own requests are done, and the peers that have not confirmed its leave yet. */
  leaves = false
  awaited = new Set<string>()
  /** Live trainers that have not answered this trainer's `hello`. */
  unheard = new Set<string>()
  /** The requests of the current step, by shard. */
  requests: Request[] = []
  /** The sequence number of the last request, and that of the other trainers if an owner has reported that this one is behind. */
  seq = 0
  others = 0
  /** The clock of the last fetched copy of each shard. */
  clocks: number[] = []
  resting = false
  /** The final phase: push the accumulated gradients, wait until all trainers have done so, then fetch the model. */
  ending: 'no' | 'pushing' | 'waiting' | 'fetching' | 'over' = 'no'
  /** The trainers whose last gradient is delivered. */
  ended = new Set<string>()
  owned = new Map<number, Owned>()
  /** The master copies that this trainer has given up. It keeps them until a later owner replies, because a takeover may be interrupted. */
  retired = new Map<number, { clock: number; account: ShardCounters }>()
  incoming: Incoming[] = []
  freeReceiveSlots: number[] = []
  /** The reply slots. Each holds a snapshot of a shard and lists the transfers that read it. */
  replies: { sending: Map<string, { to: string; shard: number; seq: number }> }[] = []
  /** Handovers to new owners, by transfer id. `slot` is the reply slot, or undefined if the master copy is sent in place. */
  giving = new Map<string, { to: string; shard: number; slot: number | undefined }>()

  constructor(variant: ShardVariant<O>, options: StrategyOptions) {
    const { name, shardsOption = 'shards' } = variant
    checkOptionNames(name, options, [
      shardsOption,
      'slots',
      ...(variant.whole ? [] : [...codingOptions, 'max-staleness']),
      ...variant.known
    ])
    this.slots = integerOption(name, options, 'slots', 8, 1, 1024)
    this.options = variant.options(options)
    this.variant = variant
    this.shards = integerOption(name, options, shardsOption, 8, 1, 4096)
    this.maxStaleness = integerOption(name, options, 'max-staleness', 2 ** 31, 0, 2 ** 31)
    this.pacer = variant.pacer?.(this.options, this.shards)
    this.coding = codingBy(name, options)
  }
}

/** An upper bound on the number of floats in a shard. */
export const maxShardSize = ({ size, shards }: { size: number; shards: number }) => Math.ceil(size / shards) + 1

/** A slot takes no memory until it is used, and one large shard at a time fills the link to a peer. */
export function usableSlots(s: ShardsState): number {
  return maxShardSize(s) > LARGE_SHARD_FLOATS ? Math.min(s.slots, Math.max(1, s.neighbours.length)) : s.slots
}

/** The range of a shard in the `array`-th model-sized array, counted from offset `base` of `arena`. */
export function part({ shards, size }: ShardsState, shard: number, arena: Range['arena'], base = 0, array = 0): Range {
  const [start, end] = sliceBounds(shard, shards, size)
  return { arena, offset: base + array * size + start, length: end - start }
}

/** This uses a loop because it runs for every message, and `Array.from` was prominent in profiles of simulations. */
function ranges(count: number, range: (i: number) => Range): Range[] {
  const all: Range[] = []
  for (let i = 0; i < count; i++) all.push(range(i))
  return all
}

export const masterOf = (s: ShardsState, shard: number) => part(s, shard, 'state')
/** The last fetched copy of a shard. Local steps do not change it. */
export const copyOf = (s: ShardsState, shard: number) => part(s, shard, 'state', 0, 1)
export const auxOf = (s: ShardsState, shard: number) => ranges(s.variant.aux, i => part(s, shard, 'state', 0, 2 + i))
export const localOf = (s: ShardsState, shard?: number) =>
  ranges(s.variant.local ?? 0, i => arrayOf(s, 'state', 2 + s.variant.aux + i, shard))
/** The number of arrays in the longest reply. */
export const replyArraysOf = ({ variant }: Pick<ShardsState, 'variant'>) => (variant.mirrored ? 2 : 1)
export const intervalsOf = (s: ShardsState) => s.variant.every?.(s.options) ?? { push: 1, fetch: 1 }
export const piecesOf = (s: ShardsState) => s.variant.pieces ?? 1

/** One of an arena's model-sized arrays, or a shard of it. */
function arrayOf(s: ShardsState, arena: Range['arena'], array: number, shard?: number): Range {
  return shard === undefined ? { arena, offset: array * s.size, length: s.size } : part(s, shard, arena, 0, array)
}

/** The ranges that the local step and the push work on, in the whole model or in one shard. */
export function partsOf(state: ShardsState, shard?: number): LocalParts {
  const { whole, rate, step } = state
  return {
    gradients: arrayOf(state, 'gradients', 0, shard),
    denominator: { arena: 'gradients', offset: whole + 1, length: 1 },
    parameters: arrayOf(state, 'parameters', 0, shard),
    fetched: arrayOf(state, 'state', 1, shard),
    outgoing: ranges(piecesOf(state), i => arrayOf(state, 'outgoing', i, shard)),
    local: localOf(state, shard),
    rate,
    first: step % intervalsOf(state).push === 0
  }
}

/** Where a reply lands. The rule's first array may follow the shard there. */
export function landingOf(s: ShardsState, shard: number): Range {
  const { offset, length } = masterOf(s, shard)
  return { arena: 'landing', offset: replyArraysOf(s) * offset, length }
}

/** Extends the range of a shard in a reply by that of the rule's first array. */
export const withMirror = (range: Range, wantsMirror = false): Range => (wantsMirror ? { ...range, length: 2 * range.length } : range)
export const mirrorAfter = (range: Range): Range => ({ ...range, offset: range.offset + range.length })

/** The number of floats for one piece in a receive slot, which must fit either a shard or its payload. */
export const slotFloats = (s: Pick<ShardsState, 'coding' | 'size' | 'shards'>) =>
  Math.max(maxShardSize(s), s.coding === undefined ? 0 : maxPayloadSize(s.coding, maxShardSize(s)))

/** The receive buffers of push slot `slot`. The slots follow the buffers for this trainer's own fetches. */
export function slotOf(s: ShardsState, shard: number, slot: number): Range[] {
  const { length } = masterOf(s, shard)
  const each = slotFloats(s)
  return ranges(piecesOf(s), i => ({ arena: 'landing', offset: replyArraysOf(s) * s.size + (slot * piecesOf(s) + i) * each, length }))
}

/** The range of reply slot `slot`. The slots follow the outgoing push, and the one after the last is the update rule's scratch space. */
export function replyOf(s: ShardsState, shard: number, slot: number): Range {
  return { arena: 'outgoing', offset: piecesOf(s) * s.size + slot * replyArraysOf(s) * maxShardSize(s), length: masterOf(s, shard).length }
}

/** The owner of a shard is the first participant in rendezvous order, so a membership change moves as few shards as possible. */
export function ownerOf({ job, participants }: ShardsState, shard: number): string | undefined {
  return rendezvousOwner(`${job}/shard/${shard}`, participants)
}

/** The sequence number of the last request that this trainer has finished. */
export const finishedSeq = ({ seq, requests }: ShardsState) => seq - (requests.length > 0 ? 1 : 0)

/** Whether this trainer would own a shard if its owner failed. */
export function isNextOwner({ job, participants, self }: ShardsState, shard: number, owner: string): boolean {
  const others = [...participants].filter(name => name !== owner)
  return rendezvousOwner(`${job}/shard/${shard}`, others) === self
}

export const transferId = (kind: 'g' | 'r', piece: number, shard: number, seq: number, attempt: number, client: string) =>
  `${kind}${piece}.${shard}.${seq}.${attempt}.${client}`
