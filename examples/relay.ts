// A complete asynchronous strategy, with the rules of docs/research/plugins.md. To train with it, pass `--strategy examples/relay.ts`.
import { checkOptionNames, type ExchangeStrategy, numberOption, type Range, type StrategyEffect } from 'gradmesh'

interface RelayState {
  /** How far to move towards a received copy of the parameters, from 0 to 1. */
  pull: number
  self: string
  size: number
  generation: number
  step: number
  /** `new` before the first group, `joining` until the first copy arrives, `over` after a freeze or a leave. */
  phase: 'new' | 'joining' | 'training' | 'over'
  /** All live trainers, including this one, sorted. */
  ring: string[]
  /** The number of copies sent so far. A number is never reused. */
  given: number
  giving?: { id: string; to: string; number: number } | undefined
  taking?: { id: string; from: string } | undefined
  /** The id of the last copy received, so that a repeated offer is ignored. */
  taken?: string
}

/** An offer can be lost with its connection, so it is repeated after this long. */
const OFFER_RETRY_MS = 1000

/**
 * Relay: the live trainers form a ring. After each step, a trainer sends a copy of its parameters to the next one, unless its previous copy
 * is still in flight. When it receives a copy, it moves its parameters halfway towards it. No trainer waits for another.
 *
 * - Traffic: at most n floats per step to one trainer, preceded by a 4-byte offer.
 * - State: only the parameters, so a checkpoint holds nothing else.
 * - Membership: a joining trainer starts from the first copy it receives. When one leaves or dies, the ring closes and its model is lost.
 *
 * Options: `pull` (default 0.5).
 */
const relay: ExchangeStrategy<RelayState> = {
  name: 'relay',
  synchronous: false,

  create(options) {
    checkOptionNames('relay', options, ['pull'])
    const pull = numberOption('relay', options, 'pull', 0.5, { above: 0, to: 1 })
    return { pull, self: '', size: 0, generation: -1, step: 0, phase: 'new', ring: [], given: 0 }
  },

  arenas: (_, { size }) => ({ outgoing: size, landing: size, state: 0 }),

  step(state, event) {
    const effects: StrategyEffect[] = []
    const { giving, taking } = state
    if (event.type === 'group') {
      const { self, size, generation, members, rank } = event.group
      if (state.ring.length === 0) state.ring = [...new Set([self, ...members.map(m => m.trainer)])].sort()
      Object.assign(state, { self, size, generation, step: event.step, phase: rank < 0 ? 'joining' : 'training' })
      if (rank >= 0) compute(state, effects)
    } else if (event.type === 'peers') {
      state.ring = [...new Set([state.self, ...event.alive])].sort()
      if (giving !== undefined && !event.alive.includes(giving.to)) state.giving = cancel(giving, effects)
      if (taking !== undefined && !event.alive.includes(taking.from)) state.taking = cancel(taking, effects)
      give(state, effects)
    } else if (state.phase === 'new' || state.phase === 'over') return effects
    else if (event.type === 'gradients' && event.generation === state.generation && event.step === state.step + 1) {
      state.step++
      effects.push({ type: 'apply', step: state.step })
      give(state, effects)
      compute(state, effects)
    } else if (event.type === 'message' && event.body.length === 4) {
      // Whatever peers send, only one copy is received at a time, because there is one receive buffer.
      const id = idOf(event.from, new DataView(event.body.buffer, event.body.byteOffset).getUint32(0))
      if (id === state.taken || id === taking?.id || !state.ring.includes(event.from)) return effects
      if (taking !== undefined) cancel(taking, effects)
      state.taking = { id, from: event.from }
      effects.push({ type: 'receive', id, from: event.from, into: floats(state, 'landing') })
    } else if (event.type === 'landed' && event.id === taking?.id) {
      const [into, from] = [floats(state, 'parameters'), floats(state, 'landing')]
      state.taken = event.id
      state.taking = undefined
      if (state.phase === 'training') effects.push({ type: 'blend', into, from, factor: state.pull })
      else {
        state.phase = 'training'
        effects.push({ type: 'copy', into, from })
        compute(state, effects)
      }
    } else if ((event.type === 'sent' || event.type === 'failed') && event.id === giving?.id) state.giving = undefined
    else if (event.type === 'failed' && event.id === taking?.id) state.taking = undefined
    else if (event.type === 'timer' && giving !== undefined) offer(giving, effects)
    else if (event.type === 'freeze' || event.type === 'leave') {
      state.phase = 'over'
      if (event.type === 'leave') state.giving = state.taking = undefined
      for (const transfer of event.type === 'leave' ? [giving, taking] : []) if (transfer !== undefined) cancel(transfer, effects)
    }
    return effects
  },

  settled: ({ phase, giving, taking }) => phase === 'over' || (phase === 'training' && giving === undefined && taking === undefined),
  checkpoint: () => ({}),
  restore: options => relay.create(options)
}

const idOf = (from: string, number: number) => `relay${number}.${from}`
const floats = ({ size }: RelayState, arena: Range['arena']): Range => ({ arena, offset: 0, length: size })

function compute({ generation, step }: RelayState, effects: StrategyEffect[]): void {
  effects.push({ type: 'compute', generation, step: step + 1 })
}

function give(state: RelayState, effects: StrategyEffect[]): void {
  const to = state.ring[(state.ring.indexOf(state.self) + 1) % state.ring.length]!
  if (state.phase !== 'training' || state.giving !== undefined || to === state.self) return
  const number = ++state.given
  state.giving = { id: idOf(state.self, number), to, number }
  effects.push({ type: 'copy', into: floats(state, 'outgoing'), from: floats(state, 'parameters') })
  effects.push({ type: 'send', id: state.giving.id, to, range: floats(state, 'outgoing') })
  offer(state.giving, effects)
}

function offer({ to, number }: { to: string; number: number }, effects: StrategyEffect[]): void {
  const body = new Uint8Array(4)
  new DataView(body.buffer).setUint32(0, number)
  effects.push({ type: 'message', to, body }, { type: 'setTimer', id: 'again', delay: OFFER_RETRY_MS })
}

function cancel({ id }: { id: string }, effects: StrategyEffect[]): undefined {
  effects.push({ type: 'cancel', id })
}

export default relay
