import { type Env, MAX_TRAINERS } from '../../../../common/index.ts'
import { codingBy, codingOptions } from '../../compression/coding.ts'
import { integerOption, onlyKnown } from '../options.ts'
import type { ExchangeStrategy, Group, StrategyEffect, StrategyEvent } from '../strategy.ts'
import { ask, askAgain, brokenRequest, complete, fetched, landedReply, moved, replied, sentRequest } from './shard-client.ts'
import { codingFloats, encodePush } from './shard-coding.ts'
import { askWhoEnded, end, goOnEnding, peerEnded, sayLeave } from './shard-completion.ts'
import { decodeShard, tellShard } from './shard-messages.ts'
import {
  askForShard,
  brokenGive,
  brokenPush,
  drop,
  freshOwned,
  gives,
  givesUp,
  has,
  landedGiven,
  landedPush,
  queried,
  replyArrived,
  request,
  settleOn,
  stopGiving,
  stopReplies,
  takeOver,
  work
} from './shard-owner.ts'
import { longest, ownerOf, partsOf, type ShardsState, type ShardVariant, slotFloats } from './shard-state.ts'

/** A hello that is not answered is said again after this long, ms. */
const GREET = 500

/**
 * The frame of the strategies in which members own the parameters, in place of a parameter server: the flat parameters are cut into
 * shards, each owned by the first of the trainers in rendezvous order. A trainer pushes its gradient to the owners piece by piece and
 * takes the shards back in the same exchange; an owner applies what arrives by the strategy's rule and counts its updates in the shard's
 * clock. A piece of a gradient carries the clock of the copy it was computed on.
 *
 * - Messages of 25 bytes: `push`, `exchange`, `fetch`, `reply`, `moved`; `hello`, `rest`, `ended`, `leave`; `query`, `have`, `give`. A request is repeated
 *   until it is answered, and applied once by the owner that first had it.
 * - A join: the newcomer fetches all shards, says `hello`, and owns its part from then on: who owned it gives it up with the rule's arrays.
 * - A leave: the trainer ends its requests and says `leave`; who owns its shards next takes them over in the same way, and then it goes.
 * - A death of an owner: the next in order asks everybody, and goes on from the newest copy that a trainer last fetched. Updates
 *   since then, gradients in an unfinished sum, and the rule's arrays of that shard are lost: at most what was applied between two
 *   fetches of the trainer that fetched last. Requests under way are asked of the new owner; their gradients are of an older clock, or
 *   count as staleness 0 where the clock fell behind them.
 * - Both halves of a partition own everything; healed, the newest copy of each shard goes on and the other half's updates of it are lost.
 * - With a codec the gradient is encoded, shard by shard, where it is computed, and decoded by its owner; shards come back as they are.
 * - A checkpoint holds the parameters; rules begin anew with arrays of zeros. At the end everybody pushes what it
 *   has summed, and when all have, owners make updates of unfinished sums and everybody fetches: the model is the shards'.
 */
export function shards<O>(variant: ShardVariant<O>): ExchangeStrategy<ShardsState<O>> {
  const { name } = variant
  return {
    name,
    synchronous: false,
    ownRules: variant.optimizer !== true,

    create(options) {
      onlyKnown(name, options, ['shards', 'slots', ...(variant.whole ? [] : codingOptions), ...variant.known])
      const slots = integerOption(name, options, 'slots', 8, 1, 1024)
      return {
        options: variant.options(options),
        variant,
        shards: integerOption(name, options, 'shards', 8, 1, 4096),
        slots,
        coding: codingBy(name, options),
        ...{ self: '', job: '', size: 0, whole: 0, generation: -1, phase: 'new', step: 0, rate: 0 },
        ...{
          neighbours: [],
          taking: new Set(),
          leavers: new Set(),
          leaves: false,
          awaited: new Set(),
          unheard: new Set(),
          requests: [],
          seq: 0,
          others: 0,
          clocks: []
        },
        ...{
          resting: false,
          ending: 'no',
          ended: new Set(),
          owned: new Map(),
          incoming: [],
          freeLandings: [],
          replies: [],
          giving: new Map()
        }
      }
    },

    arenas(state, { size }) {
      const sized = { ...state, size }
      const pieces = variant.pieces ?? 1
      return {
        outgoing: pieces * size + (state.slots + 1) * longest(sized) + codingFloats(sized),
        landing: size + state.slots * pieces * slotFloats(sized),
        state: (2 + variant.aux + (variant.local ?? 0)) * size
      }
    },

    gathers: ({ options }, trainers) => variant.gathers?.(options, trainers) ?? 1,

    step(state, event, env) {
      const s = state as ShardsState
      const effects: StrategyEffect[] = []
      if (event.type === 'group') begin(s, event.group, event.step, effects)
      else if (event.type === 'peers') peers(s, event.alive, effects)
      else if (s.phase !== 'new' && s.phase !== 'frozen' && s.phase !== 'left') happened(s, event, env, effects)
      if (s.phase !== 'new' && s.phase !== 'frozen' && s.phase !== 'left') {
        // what it asks of itself is answered in the same turn
        do work(s, effects)
        while (goOn(s, effects))
      }
      return effects
    },

    settled: ({ phase, requests, ending, replies, awaited }) =>
      phase === 'frozen' ||
      phase === 'left' ||
      (phase === 'leaving' && awaited.size === 0) ||
      (phase === 'training' &&
        (ending === 'over' || (ending === 'no' && requests.length === 0)) &&
        replies.every(r => r.sending.size === 0)),
    // at the end all hold the same weights, but running statistics of their own: they count by the steps that made them
    checkpoint: ({ step }) => ({ weight: Math.min(Math.max(step, 1e-6), 1e6) }),
    restore(options) {
      return this.create(options)
    }
  }
}

function begin(state: ShardsState, group: Group, step: number, effects: StrategyEffect[]): void {
  const { self, job, generation, members, rank } = group
  const size = group.size - (group.statistics ?? 0)
  if (state.neighbours.length === 0) state.neighbours = members.map(m => m.trainer).filter(name => name !== self)
  Object.assign(state, { self, job, generation, size, whole: group.size, step, requests: [], incoming: [], giving: new Map() })
  for (const { trainer } of members) if (trainer === self || state.neighbours.includes(trainer)) state.taking.add(trainer)
  state.freeLandings = Array.from({ length: state.slots }, (_, i) => i)
  state.replies = Array.from({ length: state.slots }, () => ({ sending: new Map() }))
  // as many updates as these founders would have made; a newcomer has taken no step
  const clock = members.length * Math.floor(step / state.variant.every(state.options).push)
  state.clocks = new Array(state.shards).fill(clock)
  const whole = { offset: 0, length: size }
  effects.push({
    type: 'fill',
    into: { arena: 'state', offset: 0, length: (2 + state.variant.aux + (state.variant.local ?? 0)) * size },
    value: 0
  })
  if (rank < 0) {
    state.phase = 'joining'
    ask(state, 'fetch', effects)
    return
  }
  state.phase = 'training'
  for (const array of [0, 1]) {
    effects.push({ type: 'copy', into: { arena: 'state', offset: array * size, length: size }, from: { arena: 'parameters', ...whole } })
  }
  // founders begin with equal parameters: nobody has to be asked
  for (let shard = 0; shard < state.shards; shard++)
    if (ownerOf(state, shard) === self) state.owned.set(shard, freshOwned(clock, state.taking))
  effects.push({ type: 'compute', generation, step: step + 1 })
}

function happened(state: ShardsState, event: StrategyEvent, _env: Env, effects: StrategyEffect[]): void {
  switch (event.type) {
    case 'gradients':
      if (state.phase !== 'training' || event.generation !== state.generation || event.step !== state.step + 1) return
      if (state.requests.length > 0 || state.ending !== 'no') return
      gradients(state, event.rate, effects)
      break
    case 'idle':
      // nobody is to wait for one that has nothing to train
      if (state.resting || state.variant.bound === undefined || state.phase !== 'training') break
      state.resting = true
      rest(state, effects)
      rests(state, state.self)
      break
    case 'landed':
      if (!landedReply(state, event.id) && !landedPush(state, event.id)) landedGiven(state, event.id)
      break
    case 'sent':
      replyArrived(state, event.id)
      sentRequest(state, event.id)
      break
    case 'failed':
      brokenPush(state, event.id, effects)
      brokenRequest(state, event.id)
      brokenGive(state, event.id, effects)
      break
    case 'message':
      heard(state, event.from, event.body, effects)
      break
    case 'timer':
      if (event.id === 'again') askAgain(state, effects)
      else if (event.id === 'greet') greet(state, effects)
      else if (event.id === 'rest') rest(state, effects)
      else if (event.id === 'ended') askWhoEnded(state, effects)
      else if (event.id === 'leave') sayLeave(state, effects)
      else if (event.id.startsWith('give ')) stopGiving(state, i => `give ${i.slot}` === event.id, effects)
      else if (event.id.startsWith('rebuild ')) askForShard(state, Number(event.id.slice(8)), effects)
      break
    case 'freeze':
      state.phase = 'frozen'
      break
    case 'leave':
      if (state.phase !== 'training') state.phase = 'left'
      state.leaves = true
      end(state)
      break
    case 'drain':
      end(state)
  }
}

/** The local gradients are there: the local step, and what is due with it. */
function gradients(state: ShardsState, rate: number, effects: StrategyEffect[]): void {
  const { variant, options } = state
  state.rate = rate
  const parts = partsOf(state)
  const { push, fetch } = variant.every(options)
  const mean: StrategyEffect = { type: 'divide', into: parts.outgoing[0]!, from: parts.gradients, by: parts.denominator }
  effects.push(...(variant.payload?.(options, parts) ?? [mean]))
  effects.push(...(variant.localStep?.(options, parts) ?? []))
  state.step++
  state.resting = false
  effects.push({ type: 'apply', step: state.step, scale: variant.optimizer === true ? 1 : 0 })
  const pushes = state.step % push === 0
  const fetches = state.step % fetch === 0
  if (pushes) {
    effects.push(...(variant.pushed?.(options, parts) ?? []))
    encodePush(state, effects)
  }
  if (pushes || fetches) ask(state, pushes ? (fetches ? 'exchange' : 'push') : 'fetch', effects)
  else effects.push({ type: 'compute', generation: state.generation, step: state.step + 1 })
}

/** With all shards back: the next step. @returns whether it asked for something */
function goOn(state: ShardsState, effects: StrategyEffect[]): boolean {
  if (state.requests.length > 0) {
    if (!complete(state)) return false
    fetched(state, effects)
  } else if (state.ending === 'no') return false
  if (state.ending === 'fetching') {
    state.ending = 'over'
    effects.push(modelOf(state))
  }
  if (state.ending !== 'no') return goOnEnding(state, effects)
  if (state.phase === 'joining') {
    state.phase = 'training'
    effects.push(modelOf(state))
    state.taking.add(state.self)
    state.unheard = new Set(state.neighbours)
    greet(state, effects)
    takeOver(state, effects)
  }
  effects.push({ type: 'compute', generation: state.generation, step: state.step + 1 })
  return false
}

/** Takes the fetched copy for the parameters. */
const modelOf = ({ size }: ShardsState): StrategyEffect => ({
  type: 'copy',
  into: { arena: 'parameters', offset: 0, length: size },
  from: { arena: 'state', offset: size, length: size }
})

function heard(state: ShardsState, from: string, body: Uint8Array, effects: StrategyEffect[]): void {
  const message = decodeShard(body)
  if (message === undefined || message.shard >= state.shards) return
  switch (message.type) {
    case 'push':
    case 'exchange':
    case 'fetch':
      request(state, from, message, effects)
      break
    case 'reply':
      replied(state, from, message)
      break
    case 'moved':
      moved(state, from, message, effects)
      stopReplies(state, (client, { shard, seq }) => client === from && shard === message.shard && seq <= message.seq, effects)
      break
    case 'hello':
      if (state.phase === 'joining') {
        // the founders may all be gone: who owns what now is known by those that say so
        takesPart(state, from, effects)
        if (state.requests.length === 0) ask(state, 'fetch', effects)
      }
      if (state.phase !== 'training') break
      if (message.value === 0) tellShard(from, { type: 'hello', value: 1 }, effects)
      else state.unheard.delete(from)
      takesPart(state, from, effects)
      break
    case 'rest':
      rests(state, from)
      break
    case 'ended':
      takesPart(state, from, effects)
      peerEnded(state, from, message.value, effects)
      break
    case 'leave':
      if (message.value === 1) state.awaited.delete(from)
      else leaves(state, from, effects)
      break
    case 'query':
      takesPart(state, from, effects)
      queried(state, from, message.shard, effects)
      break
    case 'have':
      has(state, from, message, effects)
      break
    case 'give':
      gives(state, from, message, effects)
  }
}

/** Tells those who do not know it that this trainer takes part, until they answer. */
function greet(state: ShardsState, effects: StrategyEffect[]): void {
  if (state.phase !== 'training' || state.unheard.size === 0) return
  for (const name of state.unheard) tellShard(name, { type: 'hello' }, effects)
  effects.push({ type: 'setTimer', id: 'greet', delay: GREET })
}

function takesPart(state: ShardsState, name: string, effects: StrategyEffect[]): void {
  if (state.taking.has(name) || state.leavers.has(name) || !state.neighbours.includes(name)) return
  state.taking.add(name)
  askAgain(state, effects)
  if (state.phase === 'training') takeOver(state, effects)
}

/** Its shards go to the next in order, who asks it for them. */
function leaves(state: ShardsState, name: string, effects: StrategyEffect[]): void {
  if (!state.neighbours.includes(name)) return
  if (!state.leavers.has(name)) {
    state.leavers.add(name)
    state.taking.delete(name)
    state.unheard.delete(name)
    rests(state, name)
    if (state.phase === 'training') takeOver(state, effects)
    askAgain(state, effects)
  }
  const needed = [...state.owned.values()].some(({ rebuilding: r }) => r !== undefined && (r.asked.has(name) || r.best.from === name))
  if (!needed) tellShard(name, { type: 'leave', value: 1 }, effects)
}

/** Tells all that this trainer has nothing to train, as long as it has not: owners change, and a message may be lost. */
function rest(state: ShardsState, effects: StrategyEffect[]): void {
  if (!state.resting || state.phase !== 'training' || state.ending !== 'no') return
  for (const name of state.taking) if (name !== state.self) tellShard(name, { type: 'rest' }, effects)
  effects.push({ type: 'setTimer', id: 'rest', delay: GREET })
}

function rests(state: ShardsState, name: string): void {
  for (const { progress } of state.owned.values()) progress.delete(name)
}

function peers(state: ShardsState, alive: string[], effects: StrategyEffect[]): void {
  state.neighbours = alive
    .filter(name => name !== state.self)
    .sort()
    .slice(0, MAX_TRAINERS)
  let lost = false
  const gone = (name: string) => name !== state.self && !state.neighbours.includes(name)
  for (const name of state.awaited) if (gone(name)) state.awaited.delete(name)
  for (const those of [state.taking, state.leavers]) for (const name of those) if (gone(name)) lost = those.delete(name)
  for (const { progress, answered } of state.owned.values()) {
    for (const by of [progress, answered]) for (const name of by.keys()) if (gone(name)) by.delete(name)
  }
  stopGiving(state, i => gone(i.to), effects)
  stopReplies(state, gone, effects)
  // a gradient that has landed still counts
  for (const i of [...state.incoming]) if (!i.landed && gone(i.from)) drop(state, i, effects)
  for (const name of state.unheard) if (!state.neighbours.includes(name)) state.unheard.delete(name)
  if (state.phase === 'new' || state.phase === 'frozen' || state.phase === 'left') return
  // one that seemed dead, or is new: whoever of the two takes part says so
  for (const name of state.neighbours) if (!state.taking.has(name) && !state.leavers.has(name)) state.unheard.add(name)
  greet(state, effects)
  if (lost) {
    for (const [shard, owned] of state.owned) {
      owned.held = owned.held.filter(i => !gone(i.from))
      if (owned.rebuilding === undefined) continue
      for (const name of owned.rebuilding.asked) if (gone(name)) owned.rebuilding.asked.delete(name)
      if (gone(owned.rebuilding.best.from)) givesUp(state, shard, effects)
      else settleOn(state, shard, effects)
    }
    if (state.phase === 'training') takeOver(state, effects)
  }
  askAgain(state, effects)
  if (state.phase === 'joining' && state.requests.length === 0) ask(state, 'fetch', effects)
}
