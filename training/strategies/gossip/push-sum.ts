import { type Env, invariant, MAX_TRAINERS, MalformedError } from '../../../common/index.ts'
import { otherTrainers } from '../../exchange/members.ts'
import { checkOptionNames, integerOption } from '../../exchange/options.ts'
import type { ExchangeStrategy, Group, Range, StrategyEffect, StrategyEvent, StrategyOptions } from '../../exchange/strategy.ts'
import { discount, isFarBehind, mergeFactor } from './age.ts'
import { decodeGossip, encodeGossip, type GossipMessage } from './push-sum-messages.ts'
import { type GraphName, neighboursOf, onePeer, roundsOf, type ScheduleName } from './topology.ts'

/** The settings that distinguish the push-sum strategies. */
export interface GossipRule {
  /** Whether the replicas' ages decide a merge. All trainers then keep the same weight, and a share carries none. */
  byAge: boolean
  /** The probability of sending a share after a local step. */
  probability: number
  /** The graph from which the receiver is drawn. `bandwidth` draws from all peers, in proportion to the speed of earlier transfers. */
  graph: GraphName | 'bandwidth'
  /** Present if shares are sent in rounds, to one peer per round and in lockstep with the other trainers. */
  push?: { schedule: ScheduleName; every: number; overlap: boolean; timeoutMs: number }
}

/** What an offer says about a share. */
type Share = Omit<Extract<GossipMessage, { type: 'offer' }>, 'type'>

/** A share that has been sent but not acknowledged. */
export interface PendingShare extends Share {
  to: string
  since: number
  /** Whether the executor is still running the transfer. */
  sending: boolean
}

/** A share that has been offered to this trainer and has not arrived yet. */
export interface IncomingShare extends Share {
  /** Its receive slot. It is undefined until a receive is posted. */
  slot?: number
}

export class GossipState {
  rule: GossipRule
  self = ''
  job = ''
  slots: number
  size = 0
  generation = -1
  /** The number of local steps applied. */
  step = 0
  /** The push-sum weight w. It is 0 before a joining trainer gets its first share and after a leaving trainer has sent its last. */
  weight = 0
  /** This trainer's estimate of the average weight of the live trainers. The total starts at 1 and falls with each failure. */
  mean = 0
  /** It increases by 1 per local step. A merge mixes it like the parameters if it is an age, and otherwise takes the maximum. */
  clock = 0
  /** The clock when the parameters were read for the current gradients. It is undefined while idle. */
  clockAtRead: number | undefined
  /** The highest age that this trainer has heard of. */
  highestAge = 0
  phase: 'new' | 'joining' | 'training' | 'leaving' | 'left' | 'frozen' = 'new'
  /** The other live trainers, sorted. Before the first `peers` event, these are the initial members. */
  neighbours: string[] = []
  informed = false
  nextShare = 1
  pending?: PendingShare
  /** The shares whose weight was taken back. A peer that acknowledges one of them must give up that weight. */
  takenBack = new Set<number>()
  incoming = new Map<string, IncomingShare>()
  free: number[] = []
  /** The last merged share of each sender. If it is offered again, it is only acknowledged again. */
  merged = new Map<string, number>()
  /** Merged shares that their sender may still take back. Their weight counts here, but is not passed on while the sender seems alive. */
  unconfirmed = new Map<string, { share: number; weight: number }>()
  /** Weight that was passed on before its sender, presumed dead, returned and took it back. It is repaid from incoming weight. */
  debt = 0
  /** Joining trainers that asked for a share and are waiting for the pending one to resolve. */
  joiners = new Set<string>()
  /** The neighbours that refused this leaving trainer's weight. */
  refused = new Set<string>()
  /** The speed of the last transfer to each peer, in floats per millisecond. */
  speeds = new Map<string, number>()
  /** The state of the strategies that send in rounds. */
  rounds: PushSumRounds = { round: 0, waiting: undefined, ready: false, heard: new Map(), waived: 0, over: false, staleness: undefined }

  constructor(rule: GossipRule, slots: number) {
    this.rule = rule
    this.slots = slots
  }
}

export interface PushSumRounds {
  /** The last round in which this trainer sent its share. */
  round: number
  /** What the next computation waits for: `send` if a share is due, `answer` if it is sent and the incoming share is still missing. */
  waiting: 'send' | 'answer' | undefined
  /** Whether gradients arrived while `waiting` was set. */
  ready: boolean
  /** The round of the last merged share, by sender. A trainer that is not listed is not waited for. */
  heard: Map<string, number>
  /** The last round in which the membership changed. No share of that round is waited for. */
  waived: number
  /** Whether training is over, so that no new round starts. */
  over: boolean
  /** The number of shares merged since the parameters were read for the current gradients. It is undefined while idle. */
  staleness: number | undefined
}

const parameters = ({ size }: GossipState): Range => ({ arena: 'parameters', offset: 0, length: size })
const outgoing = ({ size }: GossipState): Range => ({ arena: 'outgoing', offset: 0, length: size })
const landing = ({ size }: GossipState, slot: number): Range => ({ arena: 'landing', offset: slot * size, length: size })

/** The transfer id of a share. It includes the sender's name, so that a receiver cannot confuse the shares of two senders. */
const idOf = (from: string, { share, attempt }: { share: number; attempt: number }) => `s${share}.${attempt}.${from}`
const pendingId = (state: GossipState, pending: PendingShare) => idOf(state.self, pending)

/** The weight that may be passed on: everything except what a live sender may still take back. */
function sendableWeight({ weight, unconfirmed, neighbours }: GossipState): number {
  let locked = 0
  for (const name of neighbours) locked += unconfirmed.get(name)?.weight ?? 0
  return Math.max(0, weight - locked)
}

/** Draws the receiver of the next share. */
function receiver(state: GossipState, env: Env): string | undefined {
  const { rule, neighbours, self, job, speeds } = state
  if (rule.graph === 'complete') return pick(neighbours, env)
  if (rule.graph !== 'bandwidth') return pick(neighboursOf(rule.graph, [...neighbours, self].sort(), self, job), env)
  // An untried peer counts as the fastest, so that every peer gets tried.
  const fastest = Math.max(1e-9, ...speeds.values())
  const weights = neighbours.map(name => Math.max(speeds.get(name) ?? fastest, fastest / 100))
  let left = env.random.float() * weights.reduce((sum, w) => sum + w, 0)
  const chosen = weights.findIndex(w => {
    left -= w
    return left < 0
  })
  return neighbours.at(chosen)
}

/** Returns a random element of `names`, or undefined if it is empty. */
function pick(names: readonly string[], env: Env): string | undefined {
  return names.length === 0 ? undefined : names[env.random.int(names.length)]
}

/** The timestamp of a new share: the current round if the strategy has rounds, and otherwise the clock as a whole number. */
function clockOf({ rule, rounds, clock }: GossipState): number {
  return rule.push === undefined ? Math.round(clock) : rounds.round
}

/** Whether a share belongs to a later round and must wait. If it were merged now, it would leak into this trainer's earlier share. */
function tooEarly({ rule, rounds, phase }: GossipState, round: number): boolean {
  return rule.push !== undefined && phase === 'training' && !rounds.over && round > rounds.round
}

function recordPeerRound(state: GossipState, from: string, round: number): void {
  const { rounds, rule, neighbours } = state
  rounds.heard.set(from, Math.max(round, rounds.heard.get(from) ?? 0))
  // A joining trainer, or one that has fallen behind, skips to the round that the others are in.
  const lead = roundsOf(rule.push!.schedule, neighbours.length + 1)
  if (state.phase === 'joining' || round > rounds.round + lead + 1) Object.assign(rounds, { round, waived: round })
}

/** Defines a push-sum strategy: its name, its option names other than `slots`, and the rule that the options select. */
export interface GossipVariant {
  name: string
  known: readonly string[]
  rule(options: StrategyOptions): Partial<GossipRule>
}

const DEFAULT_RULE: GossipRule = { byAge: false, probability: 1, graph: 'complete' }

/**
 * Builds a push-sum strategy, which needs no owner, barrier or consensus. A trainer holds parameters x and a weight w. It sends a *share*,
 * which is half of w with a copy of x. The receiver takes the weighted mean x_r ← x_r + w_s/(w_r + w_s) · (x_s − x_r) and sets
 * w_r ← w_r + w_s. Σw·x is conserved like Σw, so this is push-sum on (w·x, w). A rule that merges by age uses the same messages, but moves
 * no weight; see gossip.ts.
 *
 * Σw is conserved, counting the shares in flight. The sender tracks a share until it is acknowledged, and takes it back if the receiver
 * refuses it or seems dead. The receiver repeats its acknowledgement until the sender confirms. While the sender seems alive, the receiver
 * does not pass on unconfirmed weight, so it can give that weight up if the sender has taken the share back. If each side thought the other
 * dead and the weight has already been passed on, the receiver records a debt and repays it from the next shares that it receives.
 *
 * - Messages: see push-sum-messages.ts. Each is repeated until it is answered.
 * - Join: a random neighbour sends half its weight, and the new trainer starts with that neighbour's parameters and clock.
 * - Leave: the trainer sends its whole weight and its parameters to a neighbour as one last share.
 * - Failure: the trainer's weight, including the shares that it had acknowledged, is lost. Σw falls by that much, and no weight is created.
 * - A checkpoint holds w and the clock. A share in flight counts as not sent.
 */
export function pushSum({ name, known, rule }: GossipVariant): ExchangeStrategy<GossipState> {
  return {
    name,
    synchronous: false,
    localUpdates: true,

    create(options) {
      checkOptionNames(name, options, ['slots', ...known])
      return new GossipState({ ...DEFAULT_RULE, ...rule(options) }, integerOption(name, options, 'slots', 2, 1, 64))
    },

    arenas: (state, { size }) => ({ outgoing: size, landing: state.slots * size, state: 0 }),

    step(state, event, env) {
      const effects: StrategyEffect[] = []
      if (event.type === 'group') begin(state, event.group, event.step, env, effects)
      else if (event.type === 'peers') peers(state, event.alive, env, effects)
      else if (state.phase !== 'new' && state.phase !== 'frozen') handleEvent(state, event, env, effects)
      if (state.rule.push !== undefined) advance(state, env, effects)
      return effects
    },

    settled: ({ phase, pending, incoming }) =>
      phase === 'frozen' || phase === 'left' || (phase === 'training' && pending === undefined && incoming.size === 0),

    checkpoint: ({ weight, clock, pending, highestAge }) => ({
      // This is also the replica's weight in the final model, which one that has fallen behind must not pull back.
      weight: (weight + (pending?.weight ?? 0)) * discount(highestAge - clock),
      clock: Math.round(clock)
    }),

    restore(options, saved) {
      const { weight, clock } = (saved ?? {}) as { weight?: unknown; clock?: unknown }
      if (typeof weight !== 'number' || !(weight >= 0 && weight < Infinity) || !Number.isSafeInteger(clock) || (clock as number) < 0) {
        throw new MalformedError(
          `the checkpoint's state of strategy '${name}' must hold a weight and a clock, not ${JSON.stringify(saved)?.slice(0, 200)}`
        )
      }
      return Object.assign(this.create(options), { weight, clock })
    }
  }
}

function handleEvent(state: GossipState, event: StrategyEvent, env: Env, effects: StrategyEffect[]): void {
  const { rule } = state
  switch (event.type) {
    case 'gradients':
      if (state.phase !== 'training' || event.generation !== state.generation || event.step !== state.step + 1) break
      if (rule.push !== undefined) {
        onGradients(state, env, effects)
        break
      }
      if (state.clockAtRead !== undefined) {
        effects.push({ type: 'report', name: 'staleness', value: Math.max(0, Math.round(state.clock - state.clockAtRead)) })
      }
      state.step++
      state.clock++
      effects.push({ type: 'apply', step: state.step })
      compute(state, effects)
      // Skip this step's share if the previous one is still in flight.
      if (state.pending !== undefined || (rule.probability < 1 && env.random.float() >= rule.probability)) break
      sendShare(state, receiver(state, env), env, effects)
      break
    case 'idle':
      state.clockAtRead = undefined
      if (rule.push !== undefined) idle(state, effects)
      break
    case 'landed':
      if (!onReceived(state, event.id, effects)) break
      if (state.phase === 'joining') train(state, effects)
      if (state.phase === 'leaving') proceed(state, env, effects)
      break
    case 'sent':
      if (state.pending === undefined || pendingId(state, state.pending) !== event.id) break
      state.pending.sending = false
      state.speeds.set(state.pending.to, state.size / Math.max(env.now - state.pending.since, 1e-3))
      break
    case 'failed':
      failed(state, event.id, effects)
      if (state.phase === 'leaving') proceed(state, env, effects)
      break
    case 'message': {
      const message = decodeGossip(event.body)
      if (message?.type === 'join') onJoin(state, event.from, env, effects)
      else if (message?.type === 'behind') state.highestAge = Math.max(state.highestAge, message.age)
      else if (message !== undefined) handleMessage(state, event.from, message, env, effects)
      break
    }
    case 'timer':
      if (event.id === 'offer') offerAgain(state, effects)
      if (event.id === 'ack') acknowledgeAgain(state, effects)
      if (event.id === 'join' && state.phase === 'joining') askToJoin(state, env, effects)
      if (rule.push !== undefined) onRoundTimer(state, event.id, env, effects)
      break
    case 'freeze':
      state.phase = 'frozen'
      break
    case 'leave':
      leave(state, env, effects)
      break
    case 'drain':
      // No further rounds will start, so the shares that were held back for a later round may arrive now.
      state.rounds.over = true
      postReceives(state, effects)
  }
}

function begin(state: GossipState, group: Group, step: number, env: Env, effects: StrategyEffect[]): void {
  // The transfers of an older generation are void, so a pending share counts as not sent.
  state.weight += state.pending?.weight ?? 0
  if (state.pending !== undefined) state.takenBack.add(state.pending.share)
  state.pending = undefined
  state.incoming.clear()
  state.joiners.clear()
  state.refused.clear()
  state.free = Array.from({ length: state.slots }, (_, i) => i)
  state.self = group.self
  state.job = group.job
  state.size = group.size
  state.generation = group.generation
  state.step = step
  state.clock = Math.max(state.clock, step)
  if (!state.informed) state.neighbours = group.members.map(m => m.trainer)
  state.neighbours = state.neighbours.filter(name => name !== group.self)
  if (state.weight === 0 && group.rank >= 0) state.weight = 1 / group.members.length
  if (state.rule.byAge && state.weight > 0) state.weight = FIXED_WEIGHT
  for (const { trainer } of group.members) state.rounds.heard.set(trainer, 0)
  state.mean = state.weight
  if (state.weight > 0) {
    train(state, effects)
  } else {
    state.phase = 'joining'
    askToJoin(state, env, effects)
  }
}

function train(state: GossipState, effects: StrategyEffect[]): void {
  state.phase = 'training'
  effects.push({ type: 'cancelTimer', id: 'join' })
  compute(state, effects)
}

function askToJoin(state: GossipState, env: Env, effects: StrategyEffect[]): void {
  const donor = pick(state.neighbours, env)
  if (donor !== undefined) sendMessage(donor, { type: 'join' }, effects)
  effects.push({ type: 'setTimer', id: 'join', delay: RETRY_INTERVAL_MS, awaitsTransfers: true })
}

function onJoin(state: GossipState, from: string, env: Env, effects: StrategyEffect[]): void {
  if (state.phase !== 'training' || state.joiners.size >= MAX_TRAINERS || state.pending?.to === from) return
  state.joiners.add(from)
  proceed(state, env, effects)
}

function peers(state: GossipState, alive: string[], env: Env, effects: StrategyEffect[]): void {
  const before = state.neighbours
  const wasAlone = before.length === 0
  state.neighbours = otherTrainers(alive, state.self)
  if (state.informed) peersChanged(state, before)
  state.informed = true
  resetMeanAfterFailure(state, before)
  // Treat every trainer that is not listed as dead. Taking a share back is safe, and a live sender repeats a dropped offer.
  const gone = (name: string) => !state.neighbours.includes(name)
  for (const [from, incoming] of state.incoming) if (gone(from)) drop(state, from, incoming, effects)
  for (const name of state.joiners) if (gone(name)) state.joiners.delete(name)
  for (const name of state.refused) if (gone(name)) state.refused.delete(name)
  if (state.pending !== undefined && gone(state.pending.to)) takeBack(state, env, effects)
  else proceed(state, env, effects)
  if (state.unconfirmed.size > 0) effects.push({ type: 'setTimer', id: 'ack', delay: RETRY_INTERVAL_MS })
  if (wasAlone && state.phase === 'joining') askToJoin(state, env, effects)
}

function leave(state: GossipState, env: Env, effects: StrategyEffect[]): void {
  if (state.phase !== 'training' && state.phase !== 'joining') return
  state.phase = 'leaving'
  state.joiners.clear()
  for (const [from, incoming] of state.incoming) {
    if (incoming.slot !== undefined) continue
    state.incoming.delete(from)
    sendMessage(from, { type: 'refuse', share: incoming.share }, effects)
  }
  proceed(state, env, effects)
}

/** How often an unanswered message is repeated. */
const RETRY_INTERVAL_MS = 1000
/** A share smaller than this multiple of the mean weight is not sent. It would have no effect, and further halving would underflow. */
const MIN_WEIGHT = 2 ** -40
/** The weight of each trainer that merges by age. Its offers name half of it, because a message must have a positive weight. */
const FIXED_WEIGHT = 2 ** -9
/** The estimate of the mean weight follows the local weight over about this many shares. Peers' estimates pull it to the true mean. */
const MEAN_WINDOW = 16
/** The number of past senders and of reclaimed shares to remember. */
const MAX_REMEMBERED = 4 * MAX_TRAINERS

// --- Sending ---

/** Sends half of the weight to `to`, or all of it if this trainer is leaving. */
function sendShare(state: GossipState, to: string | undefined, env: Env, effects: StrategyEffect[]): void {
  const leaves = state.phase === 'leaving'
  const offered = leaves ? state.weight : sendableWeight(state) / 2
  if (to === undefined || offered === 0) return
  // A joining trainer needs the parameters, however small the weight is.
  if (!leaves && !state.joiners.has(to) && offered < MIN_WEIGHT * state.mean) return
  const weight = state.rule.byAge && !leaves ? 0 : offered
  state.mean += (state.weight - state.mean) / MEAN_WINDOW
  state.weight -= weight
  const { mean } = state
  state.pending = { share: state.nextShare++, attempt: 0, to, weight, clock: clockOf(state), mean, since: env.now, sending: true }
  effects.push({ type: 'copy', into: outgoing(state), from: parameters(state) })
  effects.push({ type: 'report', name: 'weight', value: state.weight })
  send(state, state.pending, effects)
}

function send(state: GossipState, pending: PendingShare, effects: StrategyEffect[]): void {
  pending.sending = true
  effects.push({ type: 'send', id: pendingId(state, pending), to: pending.to, range: outgoing(state) })
  offer(pending, effects)
}

function offer({ share, attempt, weight, clock, mean, to }: PendingShare, effects: StrategyEffect[]): void {
  sendMessage(to, { type: 'offer', share, attempt, weight: weight || FIXED_WEIGHT / 2, clock, mean }, effects)
  effects.push({ type: 'setTimer', id: 'offer', delay: RETRY_INTERVAL_MS })
}

/** Repeats an unanswered offer, in case a broken connection lost the transfer or a message. A share is merged only once. */
function offerAgain(state: GossipState, effects: StrategyEffect[]): void {
  const { pending } = state
  if (pending === undefined) return
  if (pending.sending) {
    offer(pending, effects)
  } else {
    pending.attempt++
    send(state, pending, effects)
  }
}

/**
 * Merges the pending share back into this trainer, which preserves both Σw and Σw·x. If the receiver is alive and has merged the share
 * after all, it gives up that weight, and passes none of it on until then. Σw is then still exact, and Σw·x is off by the weight times the
 * distance between the share and the receiver's current parameters.
 */
function takeBack(state: GossipState, env: Env, effects: StrategyEffect[]): void {
  invariant(state.pending, 'only a pending share is taken back')
  const { share, to, weight } = state.pending
  if (weight > 0) effects.push({ type: 'blend', into: parameters(state), from: outgoing(state), factor: weight / (state.weight + weight) })
  state.weight += weight
  state.takenBack.add(share)
  if (state.takenBack.size > MAX_REMEMBERED) state.takenBack.delete(state.takenBack.values().next().value!)
  sendMessage(to, { type: 'void', share }, effects)
  effects.push({ type: 'report', name: 'weight', value: state.weight })
  resolve(state, env, effects)
}

/**
 * Resets the estimated mean weight after a failure. The failed trainer may have held nearly all the weight, which would stop all sending.
 * The threshold is far above the one for sending, because the remaining weight is still to be divided among survivors and joiners.
 */
function resetMeanAfterFailure(state: GossipState, before: readonly string[]): void {
  const hasLostPeer = before.some(name => !state.neighbours.includes(name))
  if (hasLostPeer && state.weight < Math.sqrt(MIN_WEIGHT) * state.mean) state.mean = state.weight
}

/** Ends the pending share, which exactly one trainer now holds. This frees arena `outgoing` for the next share. */
function resolve(state: GossipState, env: Env, effects: StrategyEffect[]): void {
  const { pending } = state
  invariant(pending, 'only a pending share is resolved')
  if (pending.sending) effects.push({ type: 'cancel', id: pendingId(state, pending) })
  effects.push({ type: 'cancelTimer', id: 'offer' })
  state.pending = undefined
  proceed(state, env, effects)
}

/** If no share is pending, hands over a leaving trainer's weight or serves the next joining trainer. */
function proceed(state: GossipState, env: Env, effects: StrategyEffect[]): void {
  if (state.pending !== undefined) return
  if (state.phase === 'leaving') {
    const owing = state.neighbours.some(name => state.unconfirmed.has(name))
    if (state.incoming.size > 0 || owing) return
    const willing = state.neighbours.filter(name => !state.refused.has(name))
    sendShare(state, pick(willing, env), env, effects)
    if (state.pending === undefined) state.phase = 'left'
  } else {
    const joiner = state.neighbours.find(name => state.joiners.has(name))
    if (joiner === undefined) return
    sendShare(state, joiner, env, effects)
    state.joiners.delete(joiner)
  }
}

// --- Receiving ---

/** Handles a message about a share. */
function handleMessage(
  state: GossipState,
  from: string,
  message: GossipMessage & { share: number },
  env: Env,
  effects: StrategyEffect[]
): void {
  const { type, share } = message
  const mine = state.pending?.to === from && state.pending.share === share
  switch (type) {
    case 'offer':
      onOffer(state, from, message, effects)
      break
    case 'ack':
      sendMessage(from, { type: state.takenBack.has(share) ? 'void' : 'confirm', share }, effects)
      if (mine) resolve(state, env, effects)
      break
    case 'refuse':
      if (!mine) break
      if (state.phase === 'leaving') state.refused.add(from)
      takeBack(state, env, effects)
      break
    case 'confirm':
      if (state.unconfirmed.get(from)?.share !== share) break
      state.unconfirmed.delete(from)
      proceed(state, env, effects)
      break
    case 'void':
      onVoid(state, from, share, effects)
      proceed(state, env, effects)
  }
}

function onOffer(state: GossipState, from: string, message: GossipMessage & { type: 'offer' }, effects: StrategyEffect[]): void {
  const { share, attempt, weight, clock, mean } = message
  if (share <= (state.merged.get(from) ?? 0)) {
    sendMessage(from, { type: 'ack', share }, effects)
    return
  }
  // The previous share's `confirm` was lost, or the sender took that share back. Resolve it first; the sender will repeat this offer.
  const unconfirmed = state.unconfirmed.get(from)
  if (unconfirmed !== undefined) {
    sendMessage(from, { type: 'ack', share: unconfirmed.share }, effects)
    return
  }
  const known = state.incoming.get(from)
  if (known?.share === share && known.attempt === attempt) return
  if (known !== undefined) drop(state, from, known, effects)
  if (state.phase === 'leaving' || state.phase === 'left') {
    sendMessage(from, { type: 'refuse', share }, effects)
    return
  }
  if (state.incoming.size >= MAX_TRAINERS) return
  state.incoming.set(from, { share, attempt, weight: state.rule.byAge ? 0 : weight, clock, mean })
  postReceives(state, effects)
}

/** Handles a completed transfer. @returns whether it was a share, which is now merged */
function onReceived(state: GossipState, id: string, effects: StrategyEffect[]): boolean {
  const found = incomingBy(state, id)
  if (found === undefined) return false
  const [from, incoming] = found
  if (state.rule.byAge) mergeByAge(state, from, incoming, effects)
  else mergeByWeight(state, from, incoming, effects)
  state.incoming.delete(from)
  remember(state.merged, from, incoming.share, MAX_REMEMBERED)
  remember(state.unconfirmed, from, { share: incoming.share, weight: incoming.weight }, MAX_TRAINERS)
  sendMessage(from, { type: 'ack', share: incoming.share }, effects)
  effects.push({ type: 'setTimer', id: 'ack', delay: RETRY_INTERVAL_MS })
  state.free.push(incoming.slot!)
  postReceives(state, effects)
  return true
}

function mergeByAge(state: GossipState, sender: string, { clock: age, slot }: IncomingShare, effects: StrategyEffect[]): void {
  const [into, from] = [parameters(state), landing(state, slot!)]
  if (state.weight === 0) {
    effects.push({ type: 'copy', into, from })
    state.weight = FIXED_WEIGHT
    state.clock = age
    return
  }
  state.highestAge = Math.max(state.highestAge, state.clock, age)
  if (isFarBehind(state.highestAge - age)) sendMessage(sender, { type: 'behind', age: Math.round(state.highestAge) }, effects)
  const factor = mergeFactor(state.clock, age)
  effects.push({ type: 'blend', into, from, factor })
  state.clock += factor * (age - state.clock)
}

function mergeByWeight(state: GossipState, sender: string, { weight, clock, mean, slot }: IncomingShare, effects: StrategyEffect[]): void {
  const [into, from] = [parameters(state), landing(state, slot!)]
  if (state.weight === 0) {
    effects.push({ type: 'copy', into, from })
  } else {
    effects.push({ type: 'blend', into, from, factor: weight / (state.weight + weight) })
    if (state.rounds.staleness !== undefined) state.rounds.staleness++
  }
  state.mean = state.weight === 0 ? mean : (state.mean + mean) / 2
  state.weight += weight
  payDebt(state)
  if (state.rule.push === undefined) state.clock = Math.max(state.clock, clock)
  else recordPeerRound(state, sender, clock)
  effects.push({ type: 'report', name: 'weight', value: state.weight })
}

/** Repeats `ack` to the live senders that have not confirmed. A share from a sender that seems dead stays unconfirmed until it returns. */
function acknowledgeAgain(state: GossipState, effects: StrategyEffect[]): void {
  const owed = state.neighbours.filter(name => state.unconfirmed.has(name))
  for (const from of owed) sendMessage(from, { type: 'ack', share: state.unconfirmed.get(from)!.share }, effects)
  if (owed.length > 0) effects.push({ type: 'setTimer', id: 'ack', delay: RETRY_INTERVAL_MS })
}

function onVoid(state: GossipState, from: string, share: number, effects: StrategyEffect[]): void {
  const incoming = state.incoming.get(from)
  if (incoming?.share === share) drop(state, from, incoming, effects)
  const unconfirmed = state.unconfirmed.get(from)
  if (unconfirmed?.share !== share) return
  state.unconfirmed.delete(from)
  state.debt += unconfirmed.weight
  payDebt(state)
  effects.push({ type: 'report', name: 'weight', value: state.weight })
}

function payDebt(state: GossipState): void {
  const paid = Math.min(state.debt, state.weight / 2)
  state.debt -= paid
  state.weight -= paid
}

/** Handles a failed transfer. The sender retries when its timer fires, so that a broken channel is not retried in a tight loop. */
function failed(state: GossipState, id: string, effects: StrategyEffect[]): void {
  const { pending } = state
  if (pending !== undefined && pendingId(state, pending) === id) pending.sending = false
  const found = incomingBy(state, id)
  if (found !== undefined) drop(state, found[0], found[1], effects)
}

/** Drops a share that will not arrive. */
function drop(state: GossipState, from: string, incoming: IncomingShare, effects: StrategyEffect[]): void {
  state.incoming.delete(from)
  if (incoming.slot === undefined) return
  effects.push({ type: 'cancel', id: idOf(from, incoming) })
  state.free.push(incoming.slot)
  postReceives(state, effects)
}

/** Posts receives for the offered shares whose round has come, while slots are free. */
function postReceives(state: GossipState, effects: StrategyEffect[]): void {
  for (const [from, incoming] of state.incoming) {
    if (state.free.length === 0) return
    if (incoming.slot !== undefined || tooEarly(state, incoming.clock)) continue
    // A slot takes no memory until it is used, so the last one is used again.
    incoming.slot = state.free.pop()!
    effects.push({ type: 'receive', id: idOf(from, incoming), from, into: landing(state, incoming.slot) })
  }
}

function incomingBy(state: GossipState, id: string): [string, IncomingShare] | undefined {
  for (const entry of state.incoming) if (entry[1].slot !== undefined && idOf(...entry) === id) return entry
  return undefined
}

function sendMessage(to: string, message: GossipMessage, effects: StrategyEffect[]): void {
  effects.push({ type: 'message', to, body: encodeGossip(message) })
}

function remember<V>(map: Map<string, V>, key: string, value: V, limit: number): void {
  map.delete(key)
  map.set(key, value)
  if (map.size > limit) map.delete(map.keys().next().value!)
}

// --- Rounds (sgp and osgp) ---

/** A trainer with nothing to train enters the next round after this delay, which is short enough not to slow down the others. */
const IDLE_DELAY_MS = 20
/** The largest factor by which a small weight may scale up the learning rate. */
const MAX_SCALE = 8

function peersChanged(state: GossipState, before: readonly string[]): void {
  const { rounds, neighbours } = state
  const alive = new Set(neighbours)
  const dead = before.some(name => !alive.has(name))
  if (dead || neighbours.length !== before.length) rounds.waived = rounds.round
  for (const name of rounds.heard.keys()) if (name !== state.self && !alive.has(name)) rounds.heard.delete(name)
}

/** 1/w, in units in which w is 1 on average. */
function rateScale({ weight, mean }: GossipState): number {
  return Math.min(MAX_SCALE, mean / weight)
}

/** Applies the local gradients and starts a round if one is due. While a round is pending, the gradients are held back. */
function onGradients(state: GossipState, env: Env, effects: StrategyEffect[]): void {
  const { rounds } = state
  effects.push({ type: 'cancelTimer', id: 'idle' })
  if (rounds.waiting !== undefined) {
    rounds.ready = true
    return
  }
  state.step++
  state.clock++
  // Without overlap, nothing is merged during a computation, so there is no staleness to report.
  if (state.rule.push!.overlap && rounds.staleness !== undefined) {
    effects.push({ type: 'report', name: 'staleness', value: rounds.staleness })
  }
  effects.push({ type: 'apply', step: state.step, scale: rateScale(state) })
  if (state.step % state.rule.push!.every === 0) due(state, effects)
  else compute(state, effects)
  advance(state, env, effects)
}

function compute(state: GossipState, effects: StrategyEffect[]): void {
  state.rounds.staleness = 0
  state.clockAtRead = state.clock
  effects.push({ type: 'compute', generation: state.generation, step: state.step + 1 })
}

/** Keeps a trainer without data in the rounds, because the other trainers depend on its shares. */
function idle(state: GossipState, effects: StrategyEffect[]): void {
  state.rounds.staleness = undefined
  if (state.phase === 'training' && !state.rounds.over) effects.push({ type: 'setTimer', id: 'idle', delay: IDLE_DELAY_MS })
}

function due(state: GossipState, effects: StrategyEffect[]): void {
  state.rounds.waiting = 'send'
  effects.push({ type: 'setTimer', id: 'timeout', delay: state.rule.push!.timeoutMs, awaitsTransfers: true })
}

function onRoundTimer(state: GossipState, timer: string, env: Env, effects: StrategyEffect[]): void {
  const { rounds } = state
  if (timer === 'idle' && state.phase === 'training' && rounds.waiting === undefined && !rounds.over) due(state, effects)
  if (timer !== 'timeout' || rounds.waiting === undefined) return
  if (rounds.waiting === 'send' && state.pending === undefined) sendRoundShare(state, env, effects)
  resumeTraining(state, env, effects)
}

/** Advances the round as far as the received messages allow. */
function advance(state: GossipState, env: Env, effects: StrategyEffect[]): void {
  const { rounds, rule } = state
  if (state.phase !== 'training') return
  if (rounds.waiting === 'send' && complete(state)) {
    sendRoundShare(state, env, effects)
    if (rule.push!.overlap) resumeTraining(state, env, effects)
  }
  if (rounds.waiting === 'answer' && complete(state)) resumeTraining(state, env, effects)
}

function sendRoundShare(state: GossipState, env: Env, effects: StrategyEffect[]): void {
  const { rounds, rule, neighbours, self } = state
  rounds.round++
  rounds.waiting = 'answer'
  sendShare(state, onePeer(rule.push!.schedule, [...neighbours, self].sort(), self, rounds.round - 1).to, env, effects)
  postReceives(state, effects)
}

/** Whether this trainer's last share is resolved and the same round's incoming share has been merged. */
function complete({ rounds, rule, neighbours, self, pending, unconfirmed }: GossipState): boolean {
  if (pending !== undefined || (unconfirmed.size > 0 && neighbours.some(name => unconfirmed.has(name)))) return false
  if (rounds.round === 0 || rounds.waived >= rounds.round) return true
  const { from } = onePeer(rule.push!.schedule, [...neighbours, self].sort(), self, rounds.round - 1)
  const heard = from === undefined ? undefined : rounds.heard.get(from)
  return heard === undefined || heard >= rounds.round
}

function resumeTraining(state: GossipState, env: Env, effects: StrategyEffect[]): void {
  const { rounds } = state
  rounds.waiting = undefined
  effects.push({ type: 'cancelTimer', id: 'timeout' })
  const { ready } = rounds
  rounds.ready = false
  if (ready) onGradients(state, env, effects)
  else compute(state, effects)
}
