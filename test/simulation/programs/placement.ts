import { createMailbox, type MailboxState, mailboxStep } from '../../../actors/activation/mailbox-core.ts'
import { type CallerEvent, callerStep, createCallers } from '../../../actors/calls/caller-core.ts'
import { placementOrder } from '../../../actors/placement/placement.ts'
import type { MembershipMessage } from '../../../mesh/membership/state.ts'
import type { Boot } from '../../../mesh/simulation/index.ts'
import { MemberPart } from './member-part.ts'

export interface PlacementProgramOptions {
  /** A broken variant that replaces the real placement order, for a checker to catch. */
  order?: typeof placementOrder
  /** A broken variant, in which a node serves actors that its own view assigns to another node. */
  stubborn?: boolean
}

/** Milliseconds until a caller gives up. */
const DEADLINE = 4000
/** The interval between checks for overdue calls, in milliseconds. */
const TICK = 100
/** The actors whose owners every node reports after each change of its view. */
export const KEYS = ['a', 'b', 'c', 'd', 'e', 'f']

interface Call {
  kind: 'actor-call'
  id: number
  key: string
  caller: string
  sequence: number
  again: boolean
  activation: string
}
interface Reply {
  kind: 'actor-reply'
  id: number
  how: 'done' | 'elsewhere' | 'refused'
  node: string
  activation: string
}

/**
 * Runs membership, placement, callers and mailboxes together to host soft actors. The checkers observe `placed` for the owners in a node's
 * view, and `called`, `executed` and `ended` for calls.
 */
export function placementProgram(seeds: string[], { order = placementOrder, stubborn = false }: PlacementProgramOptions = {}): Boot {
  return host => {
    const owner = (key: string) =>
      order(
        { actor: 'actor', key },
        undefined,
        [...members.alive].map(peer => ({ peer, capabilities: undefined }))
      )
    const place = () => {
      const view = [...members.alive].sort().join()
      for (const key of KEYS) host.observe('placed', { view, key, owner: owner(key)[0] })
      // Actors that this node no longer owns are stopped.
      for (const key of boxes.keys()) if (owner(key)[0] !== host.name && !stubborn) boxes.delete(key)
    }
    const members = new MemberPart(host, {
      seeds,
      changed: (change, peer) => {
        if (change === 'suspect' || change === 'updated') return
        place()
        if (change === 'dead' || change === 'left') lose(peer)
      }
    })
    const boxes = new Map<string, { box: MailboxState; activation: string; messages: Map<number, Call & { from: string }> }>()
    const callers = createCallers()
    const calls = new Map<number, { key: string; to: string }>()
    let sequence = 0

    const ended = (id: number, how: string, by = '') => {
      const call = calls.get(id)
      if (!calls.delete(id)) return
      host.observe('ended', { node: host.name, bootCount: host.bootCount, id, how, key: call!.key, by })
    }
    const step = (event: CallerEvent) => {
      for (const effect of callerStep(callers, event, { now: host.now(), random: host.random })) {
        if (effect.type === 'setTimer') host.setTimer(`session:${effect.id}`, effect.delay)
        else if (effect.type === 'fail') ended(effect.id, effect.reason)
        else if (effect.type === 'send') {
          const call = calls.get(effect.id)!
          const candidates = owner(call.key)
          call.to = effect.node ?? candidates[effect.choice % candidates.length]!
          const { id, sequence, again, activation } = effect
          const caller = `${host.name}/${host.bootCount}.${effect.generation}`
          const message: Call = { kind: 'actor-call', id, key: call.key, caller, sequence, again, activation }
          if (call.to === host.name) host.later(0, () => arrived(host.name, message))
          // There is no connection to a member that is gone.
          else if (!members.alive.has(call.to)) host.later(1, () => step({ type: 'undelivered', id }))
          else host.send(call.to, message)
        }
      }
    }
    const lose = (peer: string) => {
      for (const [id, { to }] of [...calls]) if (to === peer) step({ type: 'lost', id })
    }
    const reply = (to: string, id: number, how: Reply['how'], node = host.name, activation = '') => {
      const message: Reply = { kind: 'actor-reply', id, how, node, activation }
      if (to === host.name) host.later(0, () => replied(host.name, message))
      else host.send(to, message)
    }
    const arrived = (from: string, call: Call) => {
      const [mine] = owner(call.key)
      if (mine !== host.name && !stubborn) return reply(from, call.id, 'elsewhere', mine)
      const known = boxes.get(call.key)
      const activation = known?.activation ?? `${call.key}@${host.name}/${host.bootCount}/${++sequence}`
      const { box, messages } = known ?? { box: createMailbox(activation, 64), messages: new Map() }
      boxes.set(call.key, { box, activation, messages })
      const id = ++sequence
      messages.set(id, { ...call, from })
      const { caller } = call
      take(call.key, activation, {
        type: 'arrived',
        id,
        numbered: { caller, sequence: call.sequence, request: `${caller}#${call.sequence}`, again: call.again, activation: call.activation }
      })
    }
    const take = (key: string, activation: string, event: Parameters<typeof mailboxStep>[1]) => {
      const living = boxes.get(key)
      if (living?.activation !== activation) return
      for (const effect of mailboxStep(living.box, event)) {
        const message = living.messages.get(effect.id)
        if (message === undefined) continue
        if (effect.type === 'turn') {
          host.observe('executed', {
            activation,
            request: `${message.caller}#${message.sequence}`,
            caller: message.caller,
            sequence: message.sequence
          })
          host.later(host.random.float() * 10, () => {
            reply(message.from, message.id, 'done', host.name, activation)
            take(key, activation, { type: 'finished', id: effect.id })
          })
        } else if (effect.type === 'same' || effect.type === 'refuse') {
          living.messages.delete(effect.id)
          reply(message.from, message.id, effect.type === 'same' ? 'done' : 'refused', host.name, activation)
        }
      }
    }
    const replied = (from: string, { id, how, node, activation }: Reply) => {
      if (!calls.has(id)) return
      if (how === 'elsewhere') return step({ type: 'redirected', id, node })
      ended(id, how, from)
      step({ type: 'answered', id, location: { node: from, activation } })
    }
    members.start()
    place()
    return {
      receive(from, message) {
        if (message.kind === 'actor-call') arrived(from, message as Call)
        else if (message.kind === 'actor-reply') replied(from, message as Reply)
        else members.receive(from, message as MembershipMessage)
      },
      timer(id) {
        if (id.startsWith('session:')) return step({ type: 'timer', id: id.slice('session:'.length) })
        if (id !== 'tick') return members.run({ type: 'timer', id })
        step({ type: 'tick' })
        if (calls.size > 0) host.setTimer('tick', TICK)
      },
      closed(peer) {
        members.run({ type: 'hint', peer })
        lose(peer)
      },
      command(_, { key }: { key: string }) {
        const id = ++sequence
        calls.set(id, { key, to: '' })
        host.observe('called', { node: host.name, bootCount: host.bootCount, id })
        if (calls.size === 1) host.setTimer('tick', TICK)
        step({ type: 'call', id, session: key, idempotent: false, deadline: DEADLINE })
      }
    }
  }
}
