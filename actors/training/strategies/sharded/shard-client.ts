import type { StrategyEffect } from '../strategy.ts'
import { sentOf } from './shard-coding.ts'
import { type ShardMessage, tellShard } from './shard-messages.ts'
import { request } from './shard-owner.ts'
import { copyOf, ownerOf, part, type Request, type ShardsState, transferOf } from './shard-state.ts'

/** What is unanswered is looked at again after this long, ms. */
const AGAIN = 500
/** A gradient that its owner had, and has not answered when asked so many times, is sent anew; an owner that still has it takes no second one. */
const PATIENCE = 8

/** Asks the owners of all shards. */
export function ask(state: ShardsState, kind: Request['kind'], effects: StrategyEffect[]): void {
  state.seq++
  state.requests = []
  for (let shard = 0; shard < state.shards; shard++) {
    const owner = ownerOf(state, shard)
    // a newcomer that knows nobody is told of some
    if (owner === undefined) {
      state.requests = []
      return
    }
    const fresh = {
      sending: new Set<string>(),
      landed: false,
      clock: undefined,
      done: false,
      broken: false,
      lost: false,
      told: 0,
      pieces: [],
      reply: ''
    }
    state.requests.push({ kind, shard, owner, attempt: 0, ...fresh })
  }
  for (const r of state.requests) begin(state, r, effects)
  effects.push({ type: 'setTimer', id: 'again', delay: AGAIN })
}

function named({ self, seq, variant }: ShardsState, r: Request): void {
  const { shard, attempt } = r
  r.pieces = Array.from({ length: variant.pieces ?? 1 }, (_, piece) => transferOf('g', piece, shard, seq, attempt, self))
  r.reply = transferOf('r', 0, shard, seq, attempt, self)
}

function messageOf({ seq, clocks, rate, ending }: ShardsState, { kind, shard, attempt }: Request): ShardMessage {
  // Of a fetch it says whether that is the last one.
  const value = kind === 'fetch' ? Number(ending === 'fetching') : rate
  return { type: kind, shard, seq, attempt, clock: clocks[shard] ?? 0, value }
}

function begin(state: ShardsState, r: Request, effects: StrategyEffect[]): void {
  const { self } = state
  const message = messageOf(state, r)
  if (r.owner === self) {
    request(state, self, message, effects)
    return
  }
  named(state, r)
  const { pieces, reply } = r
  if (r.kind !== 'push') effects.push({ type: 'receive', id: reply, from: r.owner, into: part(state, r.shard, 'landing') })
  tellShard(r.owner, message, effects)
  if (r.kind === 'fetch' || r.done) return
  r.sending = new Set(pieces)
  for (const [id, range] of sentOf(state, r.shard, pieces)) effects.push({ type: 'send', id, to: r.owner, range })
}

/** Asks again what was not answered: its owner may be another now, and a message may be lost. */
export function askAgain(state: ShardsState, effects: StrategyEffect[]): void {
  if (state.requests.length === 0) return
  for (const r of state.requests) {
    const owner = isDone(state, r) ? undefined : ownerOf(state, r.shard)
    if (owner === undefined) continue
    // an owner that lost the shard for a moment may have lost the gradient with it
    if (r.done && r.clock === undefined && ++r.told % PATIENCE === 0) r.broken = r.lost = true
    if (owner !== r.owner || r.broken || (r.landed && r.clock === undefined)) again(state, r, owner, effects)
    else retell(state, r, effects)
  }
  effects.push({ type: 'setTimer', id: 'again', delay: AGAIN })
}

/** Under the same number, so that it is done once: its transfers still wait. */
function retell(state: ShardsState, r: Request, effects: StrategyEffect[]): void {
  const { self } = state
  const message = messageOf(state, r)
  if (r.owner === self) request(state, self, message, effects)
  else tellShard(r.owner, message, effects)
}

/** With transfers of another name. */
function again(state: ShardsState, r: Request, owner: string, effects: StrategyEffect[]): void {
  forget(state, r, effects)
  // what it may be sending here is not waited for any more
  if (r.owner !== state.self && r.owner !== owner) {
    tellShard(r.owner, { type: 'moved', shard: r.shard, seq: state.seq, attempt: r.attempt }, effects)
  }
  // a gradient that its owner has is not sent to it twice
  const done = r.done && !r.lost && owner === r.owner
  Object.assign(r, { owner, attempt: (r.attempt + 1) & 0xffff, landed: false, clock: undefined, broken: false, lost: false, done })
  begin(state, r, effects)
}

function forget(state: ShardsState, r: Request, effects: StrategyEffect[]): void {
  if (r.owner === state.self) {
    const own = (i: { from: string; shard: number }) => i.from === state.self && i.shard === r.shard
    state.incoming = state.incoming.filter(i => !own(i))
    for (const owned of state.owned.values()) owned.held = owned.held.filter(i => !own(i))
    return
  }
  if (r.kind !== 'push' && !r.landed) effects.push({ type: 'cancel', id: r.reply })
  for (const id of r.sending) effects.push({ type: 'cancel', id })
  r.sending.clear()
}

export function moved(state: ShardsState, from: string, { shard, seq, attempt }: ShardMessage, effects: StrategyEffect[]): void {
  const r = state.requests.find(x => x.shard === shard)
  if (r === undefined || seq !== state.seq || attempt !== r.attempt || r.owner !== from || isDone(state, r)) return
  const owner = ownerOf(state, shard)
  if (owner !== undefined && owner !== from) again(state, r, owner, effects)
}

export function replied(state: ShardsState, from: string, { shard, seq, attempt, clock, value }: ShardMessage): void {
  const r = state.requests.find(x => x.shard === shard)
  if (r === undefined || r.owner !== from || seq !== state.seq || attempt !== r.attempt) return
  Object.assign(r, { clock, done: true })
  state.others = Math.max(state.others, value)
}

export function landedReply(state: ShardsState, id: string): boolean {
  const r = state.requests.find(x => !x.landed && x.reply === id)
  if (r !== undefined) r.landed = true
  return r !== undefined
}

export function sentRequest(state: ShardsState, id: string): void {
  // Pieces may arrive in any order: it is done with the last of them.
  for (const r of state.requests) if (r.sending.delete(id) && r.sending.size === 0) r.done = true
}

/** A transfer broke: asked again when the timer fires, so that a broken channel is not tried in a loop. */
export function brokenRequest(state: ShardsState, id: string): void {
  for (const r of state.requests) {
    const { pieces, reply } = r
    const lost = pieces.includes(id)
    if ((reply === id && !r.landed) || lost) r.broken = true
    if (lost) r.lost = true
  }
}

function isDone(state: ShardsState, r: Request): boolean {
  // an answer says that the owner needs the gradient no more
  if (r.kind !== 'push') return r.landed && r.clock !== undefined
  return r.owner === state.self ? !state.incoming.some(i => i.from === state.self && i.shard === r.shard) : r.done
}

export function complete(state: ShardsState): boolean {
  return state.requests.length > 0 && state.requests.every(r => isDone(state, r))
}

/** Takes up what came back. */
export function fetched(state: ShardsState, effects: StrategyEffect[]): void {
  const { variant, options } = state
  for (const r of state.requests) {
    forget(state, r, effects)
    if (r.kind === 'push') continue
    const from = part(state, r.shard, 'landing')
    const into = part(state, r.shard, 'parameters')
    effects.push({ type: 'copy', into: copyOf(state, r.shard), from })
    effects.push(...(variant.fetched?.(options, into, from) ?? [{ type: 'copy', into, from }]))
    state.clocks[r.shard] = r.clock!
  }
  state.requests = []
  // the same number at all owners, or one would wait for this trainer and another hold it back
  state.seq = Math.max(state.seq, state.others)
  effects.push({ type: 'cancelTimer', id: 'again' })
}
