import type { Env } from '../../common/index.ts'
import { onAccept, onDecided, onForget, onMerge, onPersisted, onPrepare, onQuery, onReported } from './acceptor-core.ts'
import { onLearn, onQueryTimer, onUndecided } from './learner-core.ts'
import { MAX_HELD_BYTES, MAX_REGISTERS } from './limits.ts'
import { onAccepted, onChosen, onPromise, onProposalTimer, onPropose, onRefuse, onView } from './proposer-core.ts'
import { expiredKeys, updateHead } from './series-core.ts'
import {
  type AgreementEffect,
  type AgreementEvent,
  type AgreementMessage,
  type AgreementState,
  finish,
  heldBy,
  type Register
} from './state.ts'

export interface AgreementInit {
  self: string
  /** The registers that earlier runs persisted. */
  registers?: Iterable<[string, Register]>
  maxRegisters?: number
  /** The maximum total size of the values in all registers, in bytes. */
  maxHeld?: number
  /** @default 500 */
  resend?: number
  /** @default 100 */
  backoff?: number
}

export function createAgreementState(init: AgreementInit): AgreementState {
  const registers = new Map(init.registers ?? [])
  let held = 0
  for (const register of registers.values()) held += heldBy(register)
  return {
    self: init.self,
    abstains: false,
    registers,
    inSeries: [],
    heads: new Map(),
    held,
    proposals: new Map(),
    questions: new Map(),
    reporting: new Map(),
    waiting: new Map(),
    nextId: 1,
    maxRegisters: init.maxRegisters ?? MAX_REGISTERS,
    maxHeld: init.maxHeld ?? MAX_HELD_BYTES,
    resend: init.resend ?? 500,
    backoff: init.backoff ?? 100
  }
}

/**
 * Applies one event to the Paxos state and returns the effects to execute. It does no I/O. Messages from a node to itself are handled
 * within the same step.
 *
 * @see Lamport 2001, Paxos Made Simple
 */
export function agreementStep(s: AgreementState, event: AgreementEvent, env: Env): AgreementEffect[] {
  const out: AgreementEffect[] = []
  const pending: AgreementEffect[] = []
  handle(s, event, env, pending)
  // Handling a message to this node can append more effects.
  for (let i = 0; i < pending.length; i++) {
    const effect = pending[i]!
    if (effect.type === 'send' && effect.to === s.self) onMessage(s, s.self, effect.message, env, pending)
    else out.push(effect)
  }
  return out
}

function handle(s: AgreementState, event: AgreementEvent, env: Env, out: AgreementEffect[]): void {
  switch (event.type) {
    case 'message':
      onMessage(s, event.from, event.message, env, out)
      break
    case 'propose': {
      const { type: _, id, ...init } = event
      onPropose(s, id, init, env, out)
      break
    }
    case 'learn':
      onLearn(s, { id: event.id, key: event.key, voters: event.voters, wait: event.wait }, event.deadline, out)
      break
    case 'abort':
      finish(s, event.id, out)
      break
    case 'view':
      onView(s, event.id, event.alive, out)
      break
    case 'chosen':
      onChosen(s, event.id, event.ballot, event.value, out)
      break
    case 'reported':
      onReported(s, event.id, event.report, out)
      break
    case 'persisted':
      onPersisted(s, event.id, out)
      break
    case 'unpersisted':
      s.waiting.delete(event.id)
      break
    case 'forget':
      onForget(s, event.key, out)
      break
    case 'abstain':
      s.abstains = event.abstains
      break
    case 'merge':
      onMerge(s, event.key, event.register, out)
      break
    case 'series':
      s.inSeries.push(event.prefix)
      for (const [key, register] of s.registers) if (register.decision !== undefined) updateHead(s, key)
      break
    case 'forgetPast':
      for (const key of expiredKeys(s, event.key, event.keep)) onForget(s, key, out)
      break
    case 'timer': {
      const colon = event.id.indexOf(':')
      const [timer, id] = [event.id.slice(0, colon), event.id.slice(colon + 1)]
      onProposalTimer(s, timer, id, env, out)
      onQueryTimer(s, timer, id, out)
      break
    }
  }
}

function onMessage(s: AgreementState, from: string, message: AgreementMessage, env: Env, out: AgreementEffect[]): void {
  switch (message.kind) {
    case 'prepare':
      onPrepare(s, from, message, out)
      break
    case 'promise':
      onPromise(s, from, message, out)
      break
    case 'refuse':
      onRefuse(s, from, message, env, out)
      break
    case 'accept':
      onAccept(s, from, message, out)
      break
    case 'accepted':
      onAccepted(s, from, message, out)
      break
    case 'decided':
      onDecided(s, message.key, { value: message.value, forced: message.forced }, out)
      break
    case 'query':
      onQuery(s, from, message.key, out)
      break
    case 'undecided':
      onUndecided(s, from, message.key, out)
      break
  }
}
