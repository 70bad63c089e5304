import type { Range, StrategyEffect } from '../strategy.ts'
import { landingsOf, piecesOfPush } from './shard-coding.ts'
import { type Account, type ShardMessage, tellShard } from './shard-messages.ts'
import { auxOf, copyOf, type Incoming, masterOf, type Owned, ownerOf, replyOf, type ShardsState, transferOf } from './shard-state.ts'

/** Pushes that an owner has in hand at once: one of each trainer and shard, and as many again of a faulty one. */
const MAX_INCOMING = 65_536
/** A new owner asks again for what others have, and for a shard, after this long, ms; and so many times. */
const REBUILD = 1000
const QUERY_TRIES = 3
const GIVE_TRIES = 30

const nothing = (): Account => ({ updates: 0, count: 0, last: new Map() })

/** @param founders - that begin together, and wait for one another from the first step on */
export function freshOwned(clock: number, founders: Iterable<string> = []): Owned {
  const progress = new Map(Array.from(founders, name => [name, 0]))
  return { clock, ...nothing(), progress, answered: new Map(), held: [] }
}

/** A push or a fetch of a peer, or of this trainer itself. */
export function request(state: ShardsState, from: string, message: ShardMessage, effects: StrategyEffect[]): void {
  const { shard, seq, attempt } = message
  const owned = state.owned.get(shard)
  if (owned === undefined) {
    if (ownerOf(state, shard) !== state.self && from !== state.self) tellShard(from, { type: 'moved', shard, seq, attempt }, effects)
    return
  }
  const same = (i: { from: string; seq: number; attempt: number }) => i.from === from && i.seq === seq && i.attempt === attempt
  const reply = transferOf('r', 0, shard, seq, attempt, from)
  // told again: the answer is there, and a second one would wait for ever; or it is on its way
  if (owned.answered.get(from) === reply) return
  if (state.incoming.some(i => i.shard === shard && same(i)) || owned.held.some(same) || state.replies.some(r => r.sending.has(reply)))
    return
  // an answer to an earlier request or attempt is not waited for any more, and would hold its place for ever
  stopReplies(state, (to, old) => to === from && (old.seq < seq || old.shard === shard), effects)
  for (const old of state.incoming.filter(i => i.from === from && i.shard === shard)) {
    if (old.seq === seq && old.landed && old.slot !== undefined) {
      // the gradient is here; only the answer goes by the later attempt's name
      Object.assign(old, { attempt })
      return
    }
    drop(state, old, effects)
  }
  owned.held = owned.held.filter(i => i.from !== from)
  if (state.incoming.length >= MAX_INCOMING) return
  state.incoming.push({ ...message, from, slot: undefined, missing: new Set(), landed: false })
}

/** Whether no gradient has to come with a request: it is here, or has been applied, by this owner or the one before. */
function isBare({ self }: ShardsState, { last }: Owned, { type, from, seq }: Incoming): boolean {
  return type === 'fetch' || from === self || seq <= (last.get(from) ?? 0)
}

/** Forgets a push that will not land. */
export function drop(state: ShardsState, incoming: Incoming, effects: StrategyEffect[]): void {
  state.incoming.splice(state.incoming.indexOf(incoming), 1)
  const { slot, missing } = incoming
  if (slot === undefined) return
  state.freeLandings.push(slot)
  for (const id of missing) effects.push({ type: 'cancel', id })
}

export function landedPush(state: ShardsState, id: string): boolean {
  const found = state.incoming.find(i => i.missing.delete(id))
  if (found !== undefined && found.missing.size === 0) found.landed = true
  return found !== undefined
}

export function brokenPush(state: ShardsState, id: string, effects: StrategyEffect[]): void {
  for (const i of [...state.incoming]) if (i.missing.has(id)) drop(state, i, effects)
  replySent(state, id)
}

/** Stops answering where nobody waits for it any more. */
export function stopReplies(
  state: ShardsState,
  which: (to: string, reply: { shard: number; seq: number }) => boolean,
  effects: StrategyEffect[]
): void {
  for (const { sending } of state.replies) {
    for (const [id, reply] of sending) {
      if (state.giving.has(id) || !which(reply.to, reply)) continue
      effects.push({ type: 'cancel', id })
      sending.delete(id)
    }
  }
}

export function replyArrived(state: ShardsState, id: string): void {
  for (const { sending } of state.replies) {
    const { to, shard } = sending.get(id) ?? {}
    if (to !== undefined) state.owned.get(shard!)?.answered.set(to, id)
  }
  replySent(state, id)
}

/** Its place is free. */
function replySent(state: ShardsState, id: string): void {
  state.giving.delete(id)
  for (const { sending } of state.replies) sending.delete(id)
}

/** Does what has come and can be done: answers whoever waits no more, names landings, applies what landed, answers. */
export function work(state: ShardsState, effects: StrategyEffect[]): void {
  for (const owned of state.owned.values()) {
    const free = freeReply(state)
    if (free < 0) break
    if (owned.held.length > 0) release(state, owned, free, effects)
  }
  for (const i of state.incoming) {
    const owned = state.owned.get(i.shard)
    if (owned === undefined || owned.rebuilding !== undefined || i.slot !== undefined || isBare(state, owned, i)) continue
    if (state.freeLandings.length === 0) break
    i.slot = state.freeLandings.shift()!
    for (const [id, into] of landingsOf(state, i, i.slot)) {
      i.missing.add(id)
      effects.push({ type: 'receive', id, from: i.from, into })
    }
  }
  for (const incoming of [...state.incoming]) {
    const owned = state.owned.get(incoming.shard)
    if (owned === undefined) drop(state, incoming, effects)
    else if (owned.rebuilding === undefined && (incoming.landed || (incoming.slot === undefined && isBare(state, owned, incoming)))) {
      // an answer is a copy of the shard at this very moment, which needs a place
      const free = freeReply(state)
      if (free < 0) return
      handle(state, owned, incoming, free, effects)
    }
  }
}

function handle(state: ShardsState, owned: Owned, incoming: Incoming, free: number, effects: StrategyEffect[]): void {
  const { shard, from, seq, type } = incoming
  const { variant } = state
  const fresh = type !== 'fetch' && seq > (owned.last.get(from) ?? 0)
  // the gradient of one that is gone counts; nobody waits for it, nor does it
  const lives = from === state.self || state.neighbours.includes(from)
  const waits = lives && type !== 'push'
  if (variant.before && waits) answer(state, owned, [incoming], free, effects)
  if (fresh) {
    owned.last.set(from, seq)
    owned.rate = incoming.value
    const staleness = Math.max(0, owned.clock - incoming.clock)
    const pieces = piecesOfPush(state, incoming, effects)
    owned.count++
    const { effects: rule, updated: whole } = variant.arrived(state.options, {
      master: masterOf(state, shard),
      aux: auxOf(state, shard),
      pieces,
      scratch: replyOf(state, shard, state.replies.length),
      staleness,
      rate: incoming.value,
      trainers: state.taking.size,
      count: owned.count,
      updates: owned.updates,
      clock: owned.clock
    })
    effects.push(...rule, { type: 'report', name: 'staleness', value: staleness })
    if (whole) updated(owned)
  } else if (type === 'push' && from !== state.self) {
    tellShard(from, { type: 'reply', shard, seq, attempt: incoming.attempt, clock: owned.clock }, effects)
  }
  if (type === 'fetch' && incoming.value > 0 && owned.count > 0 && variant.finish !== undefined) {
    // Whoever asks first may never have made a step, and has no rate then.
    const { count, rate = state.rate } = owned
    effects.push(...variant.finish(state.options, { master: masterOf(state, shard), aux: auxOf(state, shard), rate, count }))
    updated(owned)
  }
  // one that comes back from a rest far behind is not waited for; the answer tells it where the others are
  const { progress } = owned
  const near = progress.size === 0 || seq >= Math.min(...progress.values()) - boundOf(state)
  if (lives && type !== 'fetch' && (near || progress.has(from))) progress.set(from, seq)
  if (incoming.slot !== undefined) state.freeLandings.push(incoming.slot)
  state.incoming.splice(state.incoming.indexOf(incoming), 1)
  if (variant.before || !waits) return
  owned.held.push(incoming)
  release(state, owned, free, effects)
}

function updated(owned: Owned): void {
  owned.clock++
  owned.updates++
  owned.count = 0
}

/** A place for a copy that peers read; −1 where all are taken. */
const freeReply = ({ replies }: ShardsState) => replies.findIndex(r => r.sending.size === 0)

const boundOf = ({ variant, options }: ShardsState) => variant.bound?.(options) ?? Number.POSITIVE_INFINITY

/** Answers whoever is no further ahead of the slowest than allowed, all with one copy. */
function release(state: ShardsState, owned: Owned, free: number, effects: StrategyEffect[]): void {
  const { progress } = owned
  const most = Math.min(...progress.values()) + boundOf(state)
  const ready = owned.held.filter(i => i.type === 'fetch' || (progress.get(i.from) ?? 0) <= most)
  owned.held = owned.held.filter(i => !ready.includes(i))
  if (ready.length > 0) answer(state, owned, ready, free, effects)
}

function answer(state: ShardsState, owned: Owned, to: Incoming[], free: number, effects: StrategyEffect[]): void {
  const { shard } = to[0]!
  const master = masterOf(state, shard)
  const range = replyOf(state, shard, free)
  if (to.some(i => i.from !== state.self)) effects.push({ type: 'copy', into: range, from: master })
  for (const { from, seq, attempt } of to) {
    if (from === state.self) {
      effects.push({ type: 'copy', into: { ...master, arena: 'landing' }, from: master })
      const request = state.requests.find(r => r.shard === shard && r.attempt === attempt)
      if (request !== undefined) Object.assign(request, { landed: true, clock: owned.clock })
      continue
    }
    const id = transferOf('r', 0, shard, seq, attempt, from)
    state.replies[free]!.sending.set(id, { to: from, shard, seq })
    const behind = owned.progress.has(from) ? 0 : Math.max(0, ...[...owned.progress.values()].map(turn => turn - 1))
    tellShard(from, { type: 'reply', shard, seq, attempt, clock: owned.clock, value: behind }, effects)
    effects.push({ type: 'send', id, to: from, range })
  }
}

// --- a shard that comes to a new owner ---

const giveOf = (piece: number, shard: number, from: string, to: string) => `o${piece}.${shard}.${from}>${to}`

/** Takes over what this trainer owns now, and begins to ask for what it does not have. */
export function takeOver(state: ShardsState, effects: StrategyEffect[]): void {
  for (let shard = 0; shard < state.shards; shard++) {
    if (ownerOf(state, shard) !== state.self || (state.owned.has(shard) && !isStale(state, shard))) continue
    const owned = freshOwned(0)
    const asked = new Set([...state.taking, ...state.leavers].filter(name => name !== state.self))
    owned.rebuilding = { asked, best: { from: state.self, clock: state.clocks[shard] ?? 0 }, again: 0 }
    if (answered(state) > 0) owned.progress.set(state.self, answered(state))
    stopGiving(state, i => i.shard === shard, effects)
    state.owned.set(shard, owned)
    for (const name of asked) tellShard(name, { type: 'query', shard }, effects)
    effects.push({ type: 'setTimer', id: `rebuild ${shard}`, delay: REBUILD })
    settleOn(state, shard, effects)
  }
}

/** What this trainer holds of a shard that it owned once is older than what it has fetched from a later owner. */
function isStale({ owned, clocks }: ShardsState, shard: number): boolean {
  const held = owned.get(shard)
  return held !== undefined && held.rebuilding === undefined && (clocks[shard] ?? 0) > held.clock
}

/** Number of this trainer's last request that is answered; 0 where nobody is to wait for it. */
const answered = ({ seq, requests, resting }: ShardsState) => (resting ? 0 : seq - (requests.length > 0 ? 1 : 0))

/** The owner that was gives the shard up at once: two must not apply what comes. */
export function queried(state: ShardsState, from: string, shard: number, effects: StrategyEffect[]): void {
  const owned = state.owned.get(shard)
  const seq = answered(state)
  if (owned === undefined || owned.rebuilding !== undefined || isStale(state, shard)) {
    tellShard(from, { type: 'have', shard, seq, clock: state.clocks[shard] ?? 0 }, effects)
  } else {
    const { clock, updates, count } = owned
    const last = new Map([...owned.last].filter(([name]) => state.taking.has(name)))
    tellShard(from, { type: 'have', shard, seq, clock, value: 1, account: { updates, count, last } }, effects)
  }
  if (owned === undefined) return
  for (const id of owned.rebuilding?.giving ?? []) effects.push({ type: 'cancel', id })
  for (const { from: client, seq, attempt } of owned.held) {
    if (client !== state.self) tellShard(client, { type: 'moved', shard, seq, attempt }, effects)
  }
  state.owned.delete(shard)
}

export function has(state: ShardsState, from: string, { shard, seq, clock, account }: ShardMessage, effects: StrategyEffect[]): void {
  const { rebuilding, progress } = state.owned.get(shard) ?? {}
  if (rebuilding === undefined || rebuilding.giving !== undefined || !rebuilding.asked.delete(from)) return
  if (seq > 0) progress!.set(from, seq)
  const { best } = rebuilding
  const [whole, before] = [account !== undefined, best.account !== undefined]
  // An owner of earlier times holds all of it, but as it was then.
  if (clock > best.clock || (clock === best.clock && whole && !before)) rebuilding.best = { from, clock, ...(whole ? { account } : {}) }
  settleOn(state, shard, effects)
}

/** With all answers, or without patience: takes the newest copy there is. */
export function settleOn(state: ShardsState, shard: number, effects: StrategyEffect[], patient = true): void {
  const owned = state.owned.get(shard)
  const rebuilding = owned?.rebuilding
  if (owned === undefined || rebuilding === undefined || rebuilding.giving !== undefined) return
  if (patient && rebuilding.asked.size > 0) return
  effects.push({ type: 'cancelTimer', id: `rebuild ${shard}` })
  const { best } = rebuilding
  owned.clock = best.clock
  if (best.from === state.self) {
    effects.push({ type: 'copy', into: masterOf(state, shard), from: copyOf(state, shard) })
    for (const into of auxOf(state, shard)) effects.push({ type: 'fill', into, value: 0 })
    Object.assign(owned, nothing())
    owned.rebuilding = undefined
    return
  }
  const whole = best.account !== undefined
  Object.assign(owned, best.account ?? nothing())
  const into = whole ? [masterOf(state, shard), ...auxOf(state, shard)] : [masterOf(state, shard)]
  if (!whole) for (const range of auxOf(state, shard)) effects.push({ type: 'fill', into: range, value: 0 })
  rebuilding.giving = new Set()
  into.forEach((range, piece) => {
    const id = giveOf(piece, shard, best.from, state.self)
    rebuilding.giving!.add(id)
    effects.push({ type: 'receive', id, from: best.from, into: range })
  })
  tellShard(best.from, { type: 'give', shard, value: whole ? 1 : 0 }, effects)
  effects.push({ type: 'setTimer', id: `rebuild ${shard}`, delay: REBUILD })
}

export function gives(state: ShardsState, to: string, { shard, value }: ShardMessage, effects: StrategyEffect[]): void {
  if (state.owned.has(shard) || [...state.giving.values()].some(i => i.shard === shard && i.to === to)) return
  const send = (piece: number, range: Range, slot?: number) => {
    const id = giveOf(piece, shard, state.self, to)
    state.giving.set(id, { to, shard, slot })
    effects.push({ type: 'send', id, to, range })
    return id
  }
  if (value === 1) {
    for (const [piece, range] of [masterOf(state, shard), ...auxOf(state, shard)].entries()) send(piece, range)
    return
  }
  // the fetched copy is overwritten by the next fetch; without room for another, the asker falls back on its own
  const free = freeReply(state)
  if (free < 0) return
  const range = replyOf(state, shard, free)
  effects.push({ type: 'copy', into: range, from: copyOf(state, shard) })
  state.replies[free]!.sending.set(send(0, range, free), { to, shard, seq: 0 })
  // by then the asker has fallen back on its own, and the place would be taken for ever
  effects.push({ type: 'setTimer', id: `give ${free}`, delay: (GIVE_TRIES + 2) * REBUILD })
}

/** Gives no more of what `which` holds for: the new owner is gone, has given up, or is this trainer itself. */
export function stopGiving(
  state: ShardsState,
  which: (giving: { to: string; shard: number; slot: number | undefined }) => boolean,
  effects: StrategyEffect[]
): void {
  for (const [id, giving] of state.giving) {
    if (!which(giving)) continue
    effects.push({ type: 'cancel', id })
    replySent(state, id)
  }
}

export function landedGiven(state: ShardsState, id: string): boolean {
  for (const owned of state.owned.values()) {
    if (!owned.rebuilding?.giving?.delete(id)) continue
    if (owned.rebuilding.giving.size === 0) owned.rebuilding = undefined
    return true
  }
  return false
}

/** A transfer of a shard that was to come broke. */
export function brokenGive(state: ShardsState, id: string, effects: StrategyEffect[]): void {
  for (const [shard, { rebuilding }] of state.owned) if (rebuilding?.giving?.has(id)) givesUp(state, shard, effects)
}

/** Not all have answered, or what was asked for is not here: a message may be lost. Some time later it goes without. */
export function askForShard(state: ShardsState, shard: number, effects: StrategyEffect[]): void {
  const { rebuilding } = state.owned.get(shard) ?? {}
  if (rebuilding === undefined) return
  if (++rebuilding.again >= (rebuilding.giving === undefined ? QUERY_TRIES : GIVE_TRIES)) {
    givesUp(state, shard, effects)
    return
  }
  const { giving, asked, best } = rebuilding
  if (giving !== undefined) tellShard(best.from, { type: 'give', shard, value: best.account === undefined ? 0 : 1 }, effects)
  else for (const name of asked) tellShard(name, { type: 'query', shard }, effects)
  effects.push({ type: 'setTimer', id: `rebuild ${shard}`, delay: REBUILD })
}

/** Whoever was to give a shard will not: the own copy is what is left. */
export function givesUp(state: ShardsState, shard: number, effects: StrategyEffect[]): void {
  const { rebuilding } = state.owned.get(shard) ?? {}
  if (rebuilding === undefined) return
  for (const id of rebuilding.giving ?? []) effects.push({ type: 'cancel', id })
  if (rebuilding.giving !== undefined) {
    rebuilding.giving = undefined
    rebuilding.best = { from: state.self, clock: state.clocks[shard] ?? 0 }
  }
  settleOn(state, shard, effects, false)
}
