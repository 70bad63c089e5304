import { createMailbox, type MailboxEvent, mailboxStep } from '../../../actors/activation/mailbox-core.ts'
import { type CallerEvent, callerStep, createCallers } from '../../../actors/calls/caller-core.ts'
import type { Boot } from '../../../mesh/simulation/index.ts'

export interface CallsProgramOptions {
  /** Broken variants that replace the real steps, for a checker to catch. */
  callers?: typeof callerStep
  mailbox?: typeof mailboxStep
}

/** Milliseconds until a caller gives up. */
export const DEADLINE = 4000
/** The interval between checks for overdue calls, in milliseconds. */
const TICK = 100
/** The fraction of calls that a node refuses for lack of capacity. */
const REFUSED = 0.1

type Message =
  | { kind: 'call'; id: number; attempt: number; caller: string; sequence: number; again: boolean; activation: string }
  | { kind: 'reply'; id: number; value: string; activation: string }
  | { kind: 'refused'; id: number; attempt: number }

/**
 * A node that hosts one actor and calls one on each other node. Only the simulated links separate the caller's core from the mailbox's. If
 * a node is full, the caller tries the next one. The checkers observe `called`, `executed` and `ended`, and also `asked` and `refused` with
 * the position in the placement order.
 */
export function callsProgram(names: string[], { callers = callerStep, mailbox = mailboxStep }: CallsProgramOptions = {}): Boot {
  return host => {
    const activation = `${host.name}/${host.bootCount}`
    const box = createMailbox(activation, 64)
    const boxed = new Map<number, { from: string; id: number; request: string; caller: string; sequence: number }>()
    const replies = new Map<number, string>()
    const copies = new Map<number, { from: string; id: number }[]>()
    let arrivals = 0
    const state = createCallers()
    const sent = new Map<number, { to: string; attempt: number; caller: string; choice: number }>()
    let attempts = 0
    const sessions = new Map<number, string>()
    let calls = 0
    const idempotents = new Set<number>()

    const reply = (to: { from: string; id: number }, value: string) =>
      host.send(to.from, { kind: 'reply', id: to.id, value, activation } as Message)
    const take = (event: MailboxEvent) => {
      for (const effect of mailbox(box, event)) {
        const message = boxed.get(effect.id)!
        if (effect.type === 'turn') {
          const { request, caller, sequence } = message
          host.observe('executed', { activation, request, caller, sequence })
          host.later(host.random.float() * 30, () => {
            replies.set(effect.id, 'done')
            reply(message, 'done')
            for (const copy of copies.get(effect.id) ?? []) reply(copy, 'done')
            take({ type: 'finished', id: effect.id })
          })
        } else if (effect.type === 'same') {
          const known = replies.get(effect.first)
          if (known !== undefined) reply(message, known)
          else copies.set(effect.first, [...(copies.get(effect.first) ?? []), message])
        } else if (effect.type === 'refuse') reply(message, effect.reason)
      }
    }
    const ended = (id: number, how: string) => {
      if (!sessions.delete(id)) return
      host.observe('ended', { node: host.name, bootCount: host.bootCount, id, how })
    }
    const step = (event: CallerEvent) => {
      for (const effect of callers(state, event, { now: host.now(), random: host.random })) {
        if (effect.type === 'setTimer') host.setTimer(`session:${effect.id}`, effect.delay)
        else if (effect.type === 'fail') ended(effect.id, effect.reason)
        else if (effect.type === 'send') {
          const { id, choice } = effect
          const caller = `${host.name}/${host.bootCount}.${effect.generation}`
          const to = effect.node ?? names[(names.indexOf(sessions.get(id)!) + choice) % names.length]!
          if (effect.node === undefined) host.observe('asked', { caller, choice })
          const attempt = ++attempts
          sent.set(id, { to, attempt, caller, choice })
          host.send(to, {
            kind: 'call',
            id,
            attempt,
            caller,
            sequence: effect.sequence,
            again: effect.again,
            activation: effect.activation
          } as Message)
        }
      }
    }
    return {
      receive(from, received) {
        const message = received as Message
        if (message.kind === 'call') {
          const { id, attempt, caller, sequence, again } = message
          const request = `${caller}#${sequence}`
          if (host.random.float() < REFUSED) return host.send(from, { kind: 'refused', id, attempt } as Message)
          boxed.set(++arrivals, { from, id, request, caller, sequence })
          take({ type: 'arrived', id: arrivals, numbered: { caller, sequence, request, again, activation: message.activation } })
          return
        }
        if (message.kind === 'refused') {
          const known = sent.get(message.id)
          if (known?.attempt !== message.attempt) return
          sent.delete(message.id)
          host.observe('refused', { caller: known.caller, choice: known.choice })
          return step({ type: 'refused', id: message.id })
        }
        sent.delete(message.id)
        if (message.value === 'forgotten' && idempotents.has(message.id)) return step({ type: 'lost', id: message.id, answered: true })
        ended(message.id, message.value)
        step({ type: 'answered', id: message.id, location: { node: from, activation: message.activation } })
      },
      timer(id) {
        if (id.startsWith('session:')) return step({ type: 'timer', id: id.slice('session:'.length) })
        step({ type: 'tick' })
        if (sessions.size > 0) host.setTimer('tick', TICK)
      },
      closed(peer) {
        for (const [id, { to }] of [...sent]) {
          if (to !== peer) continue
          sent.delete(id)
          step({ type: 'lost', id })
        }
      },
      command(_, { to, idempotent }: { to: string; idempotent: boolean }) {
        const id = ++calls
        sessions.set(id, to)
        if (idempotent) idempotents.add(id)
        host.observe('called', { node: host.name, bootCount: host.bootCount, id })
        if (sessions.size === 1) host.setTimer('tick', TICK)
        step({ type: 'call', id, session: to, idempotent, deadline: DEADLINE })
      }
    }
  }
}
