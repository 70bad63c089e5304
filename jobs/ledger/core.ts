import { type Env, MalformedError, shuffle } from '../../common/index.ts'
import { Reader, Writer } from '../bytes.ts'
import {
  claimOf,
  claimsForJoiner,
  recentSections,
  recordClaim,
  recordGrant,
  recordRecentCommit,
  settleGrants,
  takenRanges
} from './claims.ts'
import { digestsOf, holdsAll, missingSections } from './digests.ts'
import { bounds, commit, committedSamples, isCommitted, isComplete, isFinished } from './ledger.ts'
import { decodeMessage, encodeMessage, FAN_OUT, type LedgerMessage, MAX_GRANT, MAX_VIEW, type RangeName } from './messages.ts'
import { openRanges, ownerOf, ownership } from './ownership.ts'
import { readSection, writeSection } from './sections.ts'
import type { LedgerEffect, LedgerEvent, LedgerState } from './state.ts'

/** The interval between anti-entropy rounds. It is also the timeout of a request for ranges, and the backoff after a denial. */
const ROUND_INTERVAL_MS = 1000
/** A joining trainer repeats its hello at this interval. After `MAX_HELLOS` attempts, it starts without the missing replies. */
const HELLO_INTERVAL_MS = 300
const MAX_HELLOS = 5
/** How long a trainer that has sent a hello counts as alive before the membership confirms it. */
const INTRODUCTION_TIMEOUT_MS = 10_000
/** A trainer stops asking for ranges while this many denials are in effect, so that it does not ask every owner in a large job. */
const MAX_DENIALS = 16
/** How many epochs a trainer may be ahead of the first incomplete one. */
const MAX_EPOCHS_AHEAD = 1

/**
 * Advances the sample ledger of an asynchronous job by one event. Each range of an epoch is owned by the first live trainer in rendezvous
 * order. Commits spread by gossip and are merged by union, and a trainer never starts a range that it knows to be committed.
 *
 * - A trainer trains its own ranges in ascending order. During the last one, it requests ranges from the trainer with the most left (work
 *   stealing). It asks again before it runs out, because a slow owner may reply late. The owner decides, so that no range is trained
 *   twice, and it grants fewer ranges as it has fewer left. The trainer then moves on to the next epoch.
 * - An update is sent immediately to at most {@link FAN_OUT} trainers. Once per second, each trainer compares digests with a random peer.
 * - A joining trainer fetches the ledger and announces itself to all others before it starts, so that no range is trained twice.
 * - When a trainer dies, its ranges pass to the next trainer in rendezvous order, including the range that it was training. If it had
 *   committed that range but the update was lost, the range counts as `duplicated`. So do ranges that both sides of a partition train.
 */
export function ledgerStep(state: LedgerState, event: LedgerEvent, env: Env): LedgerEffect[] {
  const effects: LedgerEffect[] = []
  switch (event.type) {
    case 'start':
      if (state.phase !== 'new') break
      state.alive = event.alive.slice(0, MAX_VIEW)
      state.phase = event.joining ? 'joining' : 'running'
      // Start above any sequence number that an earlier instance of this trainer may have sent in this job.
      state.seq = Math.floor(env.now)
      updateView(state, env)
      effects.push({ type: 'setTimer', id: 'round', delay: ROUND_INTERVAL_MS })
      if (event.joining) join(state, env, effects)
      break
    case 'peers':
      state.alive = event.alive.slice(0, MAX_VIEW)
      updateView(state, env)
      break
    case 'trained':
      trained(state, event, env, effects)
      break
    case 'message':
      receive(state, event.from, event.body, env, effects)
      break
    case 'timer':
      if (event.id === 'round') round(state, env, effects)
      if (event.id === 'hello') join(state, env, effects)
      if (event.id === 'ask' && state.asked !== undefined) {
        const { owner } = state.asked
        deny(state, owner, env, effects)
        // The new claim tells the owner to take back any ranges that it grants too late.
        send(owner, { type: 'update', claim: claimOf(state), sections: new Uint8Array(0) }, effects)
      }
      break
    case 'compare':
      compare(state, event.with, effects)
      break
    case 'leave':
      if (state.phase === 'new' || state.phase === 'left') break
      state.phase = 'left'
      state.current = undefined
      state.next = []
      clearRequest(state)
      for (const to of gossipTargets(state, env)) send(to, { type: 'update', claim: claimOf(state), sections: new Uint8Array(0) }, effects)
      break
  }
  if (take(state, env, effects)) gossipUpdate(state, undefined, env, effects)
  report(state, effects)
  return effects
}

function trained(state: LedgerState, done: RangeName, env: Env, effects: LedgerEffect[]): void {
  const { self, ledger, current } = state
  if (current?.epoch !== done.epoch || current.range !== done.range) return
  commit(ledger, done.epoch, done.range, self)
  recordRecentCommit(state, done.epoch, done.range)
  state.current = undefined
  state.seq++
  const next: LedgerEffect[] = []
  take(state, env, next)
  // A trainer that receives the new claim must also receive the commit. The range's owner gets both, even if it is outside the fan-out.
  gossipUpdate(state, done, env, effects, ownerOf(state.ownership, ledger, done.epoch, done.range))
  effects.push(...next)
}

/** If this trainer is idle, starts its next range and arranges the one after it. Returns whether it started a range. */
function take(state: LedgerState, env: Env, effects: LedgerEffect[]): boolean {
  if (state.phase !== 'running' || state.current !== undefined) return false
  state.next = state.next.filter(({ epoch, range }) => !isCommitted(state.ledger, epoch, range))
  const next = state.next.shift()
  if (next !== undefined) begin(state, next, effects)
  lookAhead(state, env, effects)
  return state.current !== undefined
}

/**
 * Starts one of this trainer's own ranges if it is idle, and requests more if its own and granted ranges are about to run out. When fewer
 * ranges than trainers are left, a busy trainer does not reserve any, because a slow one would delay the end of the epoch.
 */
function lookAhead(state: LedgerState, env: Env, effects: LedgerEffect[]): void {
  if (state.phase !== 'running' || state.asked !== undefined || 2 * state.next.length > state.given) return
  const { ledger } = state
  for (let epoch = ledger.low; epoch < Math.min(ledger.low + MAX_EPOCHS_AHEAD + 1, ledger.spec.epochs); epoch++) {
    const remaining = new Map<string, number>()
    for (const range of openRanges(ledger, epoch, takenRanges(state, epoch))) {
      const owner = ownerOf(state.ownership, ledger, epoch, range)!
      if (owner !== state.self) remaining.set(owner, (remaining.get(owner) ?? 0) + 1)
      else if (state.current !== undefined) return
      else begin(state, { epoch, range }, effects)
    }
    const left = [...remaining.values()].reduce((sum, count) => sum + count, 0)
    if (state.current !== undefined && left < state.ownership.view.length) return
    if (ask(state, epoch, remaining, env, effects)) return
  }
}

function begin(state: LedgerState, { epoch, range }: RangeName, effects: LedgerEffect[]): void {
  state.current = { epoch, range }
  state.seq++
  effects.push({ type: 'train', epoch, range, ...bounds(state.ledger, range) })
}

function ask(state: LedgerState, epoch: number, remaining: Map<string, number>, env: Env, effects: LedgerEffect[]): boolean {
  if ([...state.denied.values()].filter(until => until > env.now).length >= MAX_DENIALS) return false
  const open = [...remaining].filter(([name]) => (state.denied.get(name) ?? 0) <= env.now)
  if (open.length === 0) return false
  const most = Math.max(...open.map(([, count]) => count))
  const busiest = open.filter(([, count]) => count === most)
  const [owner] = busiest[env.random.int(busiest.length)]!
  state.seq++
  state.asked = { owner, epoch, number: state.seq }
  send(owner, { type: 'ask', claim: claimOf(state), number: state.seq, epoch }, effects)
  effects.push({ type: 'setTimer', id: 'ask', delay: ROUND_INTERVAL_MS })
  return true
}

function deny(state: LedgerState, owner: string, env: Env, effects: LedgerEffect[]): void {
  state.denied.set(owner, env.now + ROUND_INTERVAL_MS)
  clearRequest(state)
  if (state.current !== undefined) lookAhead(state, env, effects)
}

/** Ends the pending request, which was answered or abandoned. The next claim reports this. */
function clearRequest(state: LedgerState): void {
  state.asked = undefined
  state.seq++
}

function receive(state: LedgerState, from: string, body: Uint8Array, env: Env, effects: LedgerEffect[]): void {
  if (state.phase === 'new' || from === state.self) return
  let received: LedgerMessage
  try {
    received = decodeMessage(body, state.ledger)
    if (received.type === 'update' || received.type === 'welcome') {
      const reader = new Reader(received.sections, 'a ledger message')
      while (!reader.done) {
        const { epoch, start, count, news } = readSection(reader, state.ledger)
        if (news && count === 1) recordRecentCommit(state, epoch, start)
      }
    }
  } catch (error) {
    if (error instanceof MalformedError) return
    throw error
  }
  if (received.type === 'hello' && !state.alive.includes(from) && state.introduced.size < MAX_VIEW) {
    state.introduced.set(from, env.now + INTRODUCTION_TIMEOUT_MS)
    updateView(state, env)
  }
  if (!state.ownership.view.includes(from)) return
  recordClaim(state, from, received.claim, true)
  if (received.type === 'welcome' && state.unwelcomed.has(from)) {
    for (const { name, claim } of received.others) recordClaim(state, name, claim, false)
    for (const grant of received.grants) if (grant.to !== state.self) recordGrant(state, grant)
  }
  settleGrants(state)
  const claim = claimOf(state)
  switch (received.type) {
    case 'hello':
      send(from, { type: 'welcome', claim, ...claimsForJoiner(state, from), sections: recentSections(state) }, effects)
      break
    case 'welcome':
      if (state.unwelcomed.delete(from)) finishJoinIfReady(state)
      break
    case 'digest':
      for (const sections of missingSections(state.ledger, received.digests)) send(from, { type: 'update', claim, sections }, effects)
      if (!received.reply) send(from, { type: 'digest', claim, reply: true, digests: digestsOf(state.ledger) }, effects)
      else if (state.phase === 'joining' && !state.informed) {
        // A long ledger takes many messages, and some may have been dropped. Keep asking for the rest while there is progress.
        state.informed = holdsAll(state.ledger, received.digests)
        if (!state.informed && committedSamples(state.ledger) > state.learnt) state.hellos = 0
        state.learnt = committedSamples(state.ledger)
        finishJoinIfReady(state)
      }
      break
    case 'ask':
      answerAsk(state, from, received.number, received.epoch, effects)
      break
    case 'grant':
    case 'deny':
      if (state.asked?.owner !== from || state.asked.number !== received.number) break
      effects.push({ type: 'cancelTimer', id: 'ask' })
      if (received.type === 'grant') sendCommitted(state, from, received.epoch, received.ranges, effects)
      if (
        received.type === 'grant' &&
        state.phase === 'running' &&
        received.ranges.some(range => !isCommitted(state.ledger, received.epoch, range))
      ) {
        const { epoch, ranges } = received
        clearRequest(state)
        state.next.push(...ranges.map(range => ({ epoch, range })))
        state.given = ranges.length
        const next: LedgerEffect[] = []
        take(state, env, next)
        gossipUpdate(state, undefined, env, effects, from)
        effects.push(...next)
      } else {
        deny(state, from, env, effects)
      }
  }
}

/**
 * Answers a request by granting the last open ranges that this trainer owns. The grant is a quarter of an even share of those ranges, so
 * that the requesters finish together even if one is four times slower than the others (guided self-scheduling).
 *
 * @see Polychronopoulos and Kuck 1987, doi 10.1109/TC.1987.5009495
 */
function answerAsk(state: LedgerState, from: string, number: number, epoch: number, effects: LedgerEffect[]): void {
  const { ledger } = state
  const claim = claimOf(state)
  const mine: number[] = []
  // A requester may have only one outstanding grant. A leaving trainer continues to grant its ranges until it is gone.
  const eligible = [...state.grants.values()].every(grant => grant.to !== from)
  if (eligible && (state.phase === 'running' || state.phase === 'left')) {
    for (const range of openRanges(ledger, epoch, takenRanges(state, epoch))) {
      if (ownerOf(state.ownership, ledger, epoch, range) === state.self) mine.push(range)
    }
  }
  if (mine.length === 0) {
    send(from, { type: 'deny', claim, number, epoch }, effects)
    return
  }
  const ranges = mine.slice(-Math.min(MAX_GRANT, Math.ceil(mine.length / (4 * state.ownership.view.length))))
  for (const range of ranges) recordGrant(state, { epoch, range, to: from, number })
  send(from, { type: 'grant', claim, number, epoch, ranges }, effects)
}

/** Notifies an owner that ranges it granted are already committed, so that it does not grant them again. */
function sendCommitted(state: LedgerState, to: string, epoch: number, ranges: readonly number[], effects: LedgerEffect[]): void {
  const writer = new Writer()
  for (const range of ranges) if (isCommitted(state.ledger, epoch, range)) writeSection(writer, state.ledger, epoch, range, 1)
  if (writer.length > 0) send(to, { type: 'update', claim: claimOf(state), sections: writer.finish() }, effects)
}

/** Recomputes the view of live trainers, and drops the state of those that are gone. */
function updateView(state: LedgerState, env: Env): void {
  for (const [name, until] of state.introduced) if (until <= env.now || state.alive.includes(name)) state.introduced.delete(name)
  const next = ownership([...state.alive, ...state.introduced.keys(), state.self])
  const same = next.view.length === state.ownership.view.length && next.view.every((name, i) => name === state.ownership.view[i])
  if (!same) {
    // A trainer that appears while this one is joining also needs a hello.
    const added = state.phase === 'joining' ? next.view.filter(name => !state.ownership.view.includes(name)) : []
    for (const name of added) state.unwelcomed.add(name)
    state.ownership = next
  }
  const gone = (name: string) => !state.ownership.view.includes(name)
  for (const name of state.claims.keys()) if (gone(name)) state.claims.delete(name)
  for (const name of state.denied.keys()) if (gone(name)) state.denied.delete(name)
  for (const name of state.unwelcomed) if (gone(name)) state.unwelcomed.delete(name)
  if (state.asked !== undefined && gone(state.asked.owner)) clearRequest(state)
  settleGrants(state)
  finishJoinIfReady(state)
}

/** Sends a hello to each trainer that has not welcomed this one, and requests the ledger from a random trainer. */
function join(state: LedgerState, env: Env, effects: LedgerEffect[]): void {
  if (state.phase !== 'joining') return
  const others = state.ownership.view.filter(name => name !== state.self)
  if (others.length === 0 || state.hellos++ >= MAX_HELLOS) {
    state.informed = true
    state.unwelcomed.clear()
    finishJoinIfReady(state)
    return
  }
  const claim = claimOf(state)
  for (const to of state.unwelcomed) send(to, { type: 'hello', claim }, effects)
  if (!state.informed) compare(state, others[env.random.int(others.length)], effects)
  effects.push({ type: 'setTimer', id: 'hello', delay: HELLO_INTERVAL_MS })
}

function finishJoinIfReady(state: LedgerState): void {
  if (state.phase === 'joining' && state.informed && state.unwelcomed.size === 0) state.phase = 'running'
}

/** Runs an anti-entropy round: two trainers compare digests, and each sends the commits that the other is missing. */
function round(state: LedgerState, env: Env, effects: LedgerEffect[]): void {
  updateView(state, env)
  if (state.current !== undefined) lookAhead(state, env, effects)
  const others = state.ownership.view.filter(name => name !== state.self)
  if (others.length > 0) compare(state, others[env.random.int(others.length)], effects)
  effects.push({ type: 'setTimer', id: 'round', delay: ROUND_INTERVAL_MS })
}

function compare(state: LedgerState, to: string, effects: LedgerEffect[]): void {
  send(to, { type: 'digest', claim: claimOf(state), reply: false, digests: digestsOf(state.ledger) }, effects)
}

/** Gossips this trainer's claim and the range that it has just committed. `also` is an additional recipient. */
function gossipUpdate(
  state: LedgerState,
  trained: { epoch: number; range: number } | undefined,
  env: Env,
  effects: LedgerEffect[],
  also?: string
): void {
  const writer = new Writer()
  if (trained !== undefined) writeSection(writer, state.ledger, trained.epoch, trained.range, 1)
  const body = encodeMessage({ type: 'update', claim: claimOf(state), sections: writer.finish() })
  const to = gossipTargets(state, env)
  if (also !== undefined && also !== state.self && !to.includes(also)) to.push(also)
  for (const name of to) effects.push({ type: 'message', to: name, body })
}

function gossipTargets(state: LedgerState, env: Env): string[] {
  const others = state.ownership.view.filter(name => name !== state.self)
  return others.length <= FAN_OUT ? others : shuffle(others, env.random).slice(0, FAN_OUT)
}

function send(to: string, message: LedgerMessage, effects: LedgerEffect[]): void {
  effects.push({ type: 'message', to, body: encodeMessage(message) })
}

function report(state: LedgerState, effects: LedgerEffect[]): void {
  while (state.reported < state.ledger.spec.epochs && isComplete(state.ledger, state.reported)) {
    effects.push({ type: 'complete', epoch: state.reported++ })
  }
  if (!state.finished && isFinished(state.ledger)) {
    state.finished = true
    effects.push({ type: 'finished' })
  }
}
