import { silenceMs } from '../../exchange/slices.ts'
import type { StrategyEffect } from '../../exchange/strategy.ts'
import type { Push } from './pacer.ts'
import { sendRangesOf } from './shard-coding.ts'
import { type ShardMessage, sendShardMessage } from './shard-messages.ts'
import { request } from './shard-owner.ts'
import {
  auxOf,
  copyOf,
  isNextOwner,
  landingOf,
  localOf,
  mirrorAfter,
  ownerOf,
  part,
  piecesOf,
  Request,
  type ShardsState,
  transferId,
  withMirror
} from './shard-state.ts'

/** How often unanswered requests are repeated. */
const RETRY_INTERVAL_MS = 500
/** A delivered gradient is sent again after this many unanswered retries. An owner that still has it ignores the duplicate. */
const RESEND_AFTER_RETRIES = 8

/** Describes a push of every shard at the present learning rate. */
export function allShards({ clocks, rate }: ShardsState): Push[] {
  return clocks.map((clock, shard) => ({ shard, clock, value: rate }))
}

export function fetchAllShards(state: ShardsState, effects: StrategyEffect[]): void {
  requestShards(state, 'fetch', allShards(state), effects)
}

/** Sends a request to the owner of each of these shards. */
export function requestShards(state: ShardsState, kind: Request['kind'], pushes: Push[], effects: StrategyEffect[]): void {
  state.seq++
  state.requests = []
  for (const push of pushes) {
    const owner = ownerOf(state, push.shard)
    // A joining trainer that knows no participant yet tries again when it learns of one.
    if (owner === undefined) {
      state.requests = []
      return
    }
    state.requests.push(new Request(kind, push, owner))
  }
  for (const r of state.requests) begin(state, r, effects)
  effects.push({ type: 'setTimer', id: 'again', delay: RETRY_INTERVAL_MS })
}

function messageOf({ seq, ending }: ShardsState, { kind, push, attempt, wantsMirror }: Request): ShardMessage {
  // For a fetch, the value says whether it is the final one.
  const value = kind === 'fetch' ? Number(ending === 'fetching') : push.value
  return { type: kind, shard: push.shard, seq, attempt, clock: push.clock, value, wantsMirror }
}

function begin(state: ShardsState, r: Request, effects: StrategyEffect[]): void {
  const { self, seq } = state
  r.wantsMirror = state.variant.mirrored === true && r.kind === 'exchange' && isNextOwner(state, r.shard, r.owner)
  const message = messageOf(state, r)
  if (r.owner === self) {
    request(state, self, message, effects)
    return
  }
  r.pieces = Array.from({ length: piecesOf(state) }, (_, piece) => transferId('g', piece, r.shard, seq, r.attempt, self))
  r.reply = transferId('r', 0, r.shard, seq, r.attempt, self)
  const { pieces, reply } = r
  if (r.kind !== 'push')
    effects.push({ type: 'receive', id: reply, from: r.owner, into: withMirror(landingOf(state, r.shard), r.wantsMirror) })
  sendShardMessage(r.owner, message, effects)
  if (r.kind === 'fetch' || r.done) return
  r.sending = new Set(pieces)
  for (const [id, range] of sendRangesOf(state, r.shard, pieces)) effects.push({ type: 'send', id, to: r.owner, range })
}

/** Repeats the unanswered requests, because a message may have been lost or a shard may have a new owner. */
export function retryRequests(state: ShardsState, effects: StrategyEffect[]): void {
  if (state.requests.length === 0) return
  const resendAfter = RESEND_AFTER_RETRIES + Math.floor(silenceMs(state.size) / RETRY_INTERVAL_MS)
  for (const r of state.requests) {
    const owner = isDone(state, r) ? undefined : ownerOf(state, r.shard)
    if (owner === undefined) continue
    // An owner that briefly lost the shard may have lost the gradient too.
    if (r.done && r.clock === undefined && ++r.retries % resendAfter === 0) r.broken = r.lost = true
    if (owner !== r.owner || r.broken || (r.received && r.clock === undefined)) restartRequest(state, r, owner, effects)
    // The attempt number stays the same, so that the pending transfers stay valid and the request runs only once.
    else if (owner === state.self) request(state, owner, messageOf(state, r), effects)
    else sendShardMessage(owner, messageOf(state, r), effects)
  }
  effects.push({ type: 'setTimer', id: 'again', delay: RETRY_INTERVAL_MS })
}

/** Restarts a request as a new attempt, with new transfer ids. */
function restartRequest(state: ShardsState, r: Request, owner: string, effects: StrategyEffect[]): void {
  cancelRequest(state, r, effects)
  // Tell the previous owner that its reply is no longer expected.
  if (r.owner !== state.self && r.owner !== owner) {
    sendShardMessage(r.owner, { type: 'moved', shard: r.shard, seq: state.seq, attempt: r.attempt }, effects)
  }
  // Do not send the gradient again to an owner that already has it.
  const done = r.done && !r.lost && owner === r.owner
  Object.assign(r, { owner, attempt: (r.attempt + 1) & 0xffff, received: false, clock: undefined, broken: false, lost: false, done })
  begin(state, r, effects)
}

function cancelRequest(state: ShardsState, r: Request, effects: StrategyEffect[]): void {
  if (r.owner === state.self) {
    const own = (i: { from: string; shard: number }) => i.from === state.self && i.shard === r.shard
    state.incoming = state.incoming.filter(i => !own(i))
    for (const owned of state.owned.values()) owned.held = owned.held.filter(i => !own(i))
    return
  }
  if (r.kind !== 'push' && !r.received) effects.push({ type: 'cancel', id: r.reply })
  for (const id of r.sending) effects.push({ type: 'cancel', id })
  r.sending.clear()
}

export function onMoved(state: ShardsState, from: string, { shard, seq, attempt }: ShardMessage, effects: StrategyEffect[]): void {
  const r = state.requests.find(x => x.shard === shard)
  if (r === undefined || seq !== state.seq || attempt !== r.attempt || r.owner !== from || isDone(state, r)) return
  const owner = ownerOf(state, shard)
  if (owner !== undefined && owner !== from) restartRequest(state, r, owner, effects)
}

export function onReply(
  state: ShardsState,
  from: string,
  { shard, seq, attempt, clock, value }: ShardMessage,
  effects: StrategyEffect[]
): void {
  const r = state.requests.find(x => x.shard === shard)
  if (r === undefined || r.owner !== from || seq !== state.seq || attempt !== r.attempt || (r.received && r.clock !== undefined)) {
    // No receive is posted for it, so the reply would keep its slot until this trainer's next request to that owner.
    sendShardMessage(from, { type: 'declined', shard, seq, attempt }, effects)
    return
  }
  Object.assign(r, { clock, done: true })
  state.others = Math.max(state.others, value)
}

export function onReplyReceived(state: ShardsState, id: string): boolean {
  const r = state.requests.find(x => !x.received && x.reply === id)
  if (r !== undefined) r.received = true
  return r !== undefined
}

export function onRequestSent(state: ShardsState, id: string): void {
  // Pieces may arrive in any order, so the push is delivered when none is left.
  for (const r of state.requests) if (r.sending.delete(id) && r.sending.size === 0) r.done = true
}

/** Marks the request of a failed transfer. The timer retries it, so that a broken channel is not retried in a tight loop. */
export function onRequestFailed(state: ShardsState, id: string): void {
  for (const r of state.requests) {
    const { pieces, reply } = r
    const lost = pieces.includes(id)
    if ((reply === id && !r.received) || lost) r.broken = true
    if (lost) r.lost = true
  }
}

function isDone(state: ShardsState, r: Request): boolean {
  // A reply implies that the owner no longer needs the gradient.
  if (r.kind !== 'push') return r.received && r.clock !== undefined
  return r.owner === state.self ? !state.incoming.some(i => i.from === state.self && i.shard === r.shard) : r.done
}

export function complete(state: ShardsState): boolean {
  return state.requests.length > 0 && state.requests.every(r => isDone(state, r))
}

/** Copies the fetched shards into the parameters and ends the current requests. */
export function applyFetched(state: ShardsState, effects: StrategyEffect[]): void {
  const { variant, options } = state
  for (const r of state.requests) {
    cancelRequest(state, r, effects)
    if (r.kind === 'push') continue
    const from = landingOf(state, r.shard)
    const into = part(state, r.shard, 'parameters')
    effects.push({ type: 'copy', into: copyOf(state, r.shard), from })
    effects.push(...(variant.fetched?.(options, into, from, localOf(state, r.shard)) ?? [{ type: 'copy', into, from }]))
    if (r.clock! >= (state.retired.get(r.shard)?.clock ?? 0) && r.owner !== state.self) state.retired.delete(r.shard)
    if (variant.mirrored) keepMirror(state, r, effects)
    state.clocks[r.shard] = r.clock!
  }
  state.requests = []
  // All owners must see the same sequence number. Otherwise one would wait for this trainer while another holds it back.
  state.seq = Math.max(state.seq, state.others)
  effects.push({ type: 'cancelTimer', id: 'again' })
}

/** The mirror lies where this trainer would keep the array as the owner, so it must not replace one that is in use. */
function keepMirror(state: ShardsState, { shard, wantsMirror }: Request, effects: StrategyEffect[]): void {
  if (state.owned.has(shard) || state.retired.has(shard) || [...state.giving.values()].some(giving => giving.shard === shard)) return
  if (!wantsMirror) return void state.mirrors.delete(shard)
  effects.push({ type: 'copy', into: auxOf(state, shard)[0]!, from: mirrorAfter(landingOf(state, shard)) })
  state.mirrors.add(shard)
}
