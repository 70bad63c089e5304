import { MAX_MAILBOX } from '../../common/index.ts'
import type { Numbered } from '../calls/index.ts'
import { MAX_CACHED_BYTES } from '../reply-limits.ts'

/** The most callers whose sequence numbers one activation remembers. */
export const MAX_CALLERS = 1024
/** The most replies that one activation caches for resent requests. */
export const MAX_REPLIES = 512

/** The largest total size of the cached replies. */
export const MAX_REPLY_BYTES = MAX_CACHED_BYTES

/** The waiting and running messages of one activation, and the records that order and deduplicate its calls. */
export interface MailboxState {
  /** Id of the activation that owns this mailbox. */
  activation: string
  limit: number
  waiting: number[]
  /** The most turns that may be in progress: 1, unless the actor is reentrant or has a `run` loop. */
  turns: number
  /** How many more messages the `run` loop has requested. It is infinite for an actor without a loop. */
  wanted: number
  /** Ids of the messages whose turn is in progress, or that the `run` loop has taken. */
  current: Set<number>
  closed: boolean
  /** The highest accepted sequence number of each caller, ordered from the least to the most recently seen. */
  callers: Map<string, number>
  /** For each request id, the first message that carried it. Answered requests stay until the reply cache is full. */
  requests: Map<string, { id: number; bytes: number }>
  /** Ids of the answered requests, oldest first. */
  answered: string[]
  /** Total size of the cached replies. */
  bytes: number
  /** The request id of each unfinished message. */
  requestOf: Map<number, string>
}

export type MailboxEvent =
  /** With `aside`, the message starts its turn without waiting for the `run` loop. */
  | { type: 'arrived'; id: number; numbered?: Numbered | undefined; aside?: boolean }
  /** The `run` loop requests another message. */
  | { type: 'wanted' }
  /** A turn has ended. `bytes` is the size of its reply. */
  | { type: 'finished'; id: number; bytes?: number }
  /** The caller cancelled. A waiting message is dropped, but a turn in progress continues. */
  | { type: 'cancelled'; id: number }
  /** The activation is ending, so no waiting message will be executed. */
  | { type: 'closed' }

/** `overtaken`: a later call from the same caller was accepted first. `forgotten`: the call may have run, but no reply is cached. */
export type RefusalReason = 'overloaded' | 'closed' | 'overtaken' | 'forgotten'

export type MailboxEffect =
  | { type: 'turn'; id: number }
  | { type: 'refuse'; id: number; reason: RefusalReason }
  /** The message is a resend of `first` and gets the same reply, as soon as there is one. */
  | { type: 'same'; id: number; first: number }
  /** The reply to this message has been evicted from the cache. */
  | { type: 'forget'; id: number }

export function createMailbox(activation: string, limit = MAX_MAILBOX, turns = 1, wanted = Number.POSITIVE_INFINITY): MailboxState {
  return {
    activation,
    limit,
    waiting: [],
    turns,
    wanted,
    current: new Set(),
    closed: false,
    callers: new Map(),
    requests: new Map(),
    answered: [],
    bytes: 0,
    requestOf: new Map()
  }
}

/**
 * The bounded FIFO mailbox of one actor. It runs one turn at a time, unless the actor is reentrant or has a `run` loop. A caller's calls
 * are accepted in sequence order or refused, and a request that arrives twice is executed once.
 */
export function mailboxStep(s: MailboxState, event: MailboxEvent): MailboxEffect[] {
  switch (event.type) {
    case 'arrived':
      return arrived(s, event.id, event.numbered, event.aside === true)
    case 'wanted':
      s.wanted++
      return next(s, [])
    case 'finished':
      return s.current.delete(event.id) ? next(s, settle(s, event.id, event.bytes ?? 0)) : []
    case 'cancelled': {
      const i = s.waiting.indexOf(event.id)
      if (i < 0) return []
      s.waiting.splice(i, 1)
      return settle(s, event.id, 0)
    }
    case 'closed': {
      s.closed = true
      const refused = s.waiting
      s.waiting = []
      return refused.map(id => ({ type: 'refuse', id, reason: 'closed' }))
    }
  }
}

function arrived(s: MailboxState, id: number, numbered: Numbered | undefined, aside: boolean): MailboxEffect[] {
  if (s.closed) return [{ type: 'refuse', id, reason: 'closed' }]
  if (numbered !== undefined) {
    const first = numbered.request === undefined ? undefined : s.requests.get(numbered.request)
    if (first !== undefined) return [{ type: 'same', id, first: first.id }]
    const last = s.callers.get(numbered.caller)
    const certain = numbered.activation === s.activation && last !== undefined && numbered.sequence > last
    if (numbered.again && !certain) return [{ type: 'refuse', id, reason: 'forgotten' }]
    if (last !== undefined && numbered.sequence <= last) return [{ type: 'refuse', id, reason: 'overtaken' }]
  }
  const room = aside || hasRoom(s)
  if (!room && s.waiting.length >= s.limit) return [{ type: 'refuse', id, reason: 'overloaded' }]
  if (numbered !== undefined) remember(s, id, numbered)
  if (!room) {
    s.waiting.push(id)
    return []
  }
  s.current.add(id)
  if (!aside) s.wanted--
  return [{ type: 'turn', id }]
}

function hasRoom(s: MailboxState): boolean {
  return s.current.size < s.turns && s.wanted > 0
}

function remember(s: MailboxState, id: number, { caller, sequence, request }: Numbered): void {
  // Reinserting the caller keeps the least recently seen one at the front of the map.
  s.callers.delete(caller)
  s.callers.set(caller, sequence)
  if (s.callers.size > MAX_CALLERS) s.callers.delete(s.callers.keys().next().value as string)
  if (request === undefined) return
  s.requests.set(request, { id, bytes: 0 })
  s.requestOf.set(id, request)
}

function settle(s: MailboxState, id: number, bytes: number): MailboxEffect[] {
  const request = s.requestOf.get(id)
  if (request === undefined) return []
  const out: MailboxEffect[] = []
  s.requestOf.delete(id)
  // A reply that does not fit must not displace the others.
  if (bytes > MAX_REPLY_BYTES) {
    s.requests.delete(request)
    return [{ type: 'forget', id }]
  }
  s.requests.get(request)!.bytes = bytes
  s.bytes += bytes
  s.answered.push(request)
  while (s.answered.length > MAX_REPLIES || s.bytes > MAX_REPLY_BYTES) {
    const oldest = s.answered.shift() as string
    const known = s.requests.get(oldest)!
    out.push({ type: 'forget', id: known.id })
    s.bytes -= known.bytes
    s.requests.delete(oldest)
  }
  return out
}

/** Starts the next turn if there is room, and returns `out` with that effect added. */
function next(s: MailboxState, out: MailboxEffect[]): MailboxEffect[] {
  const id = hasRoom(s) ? s.waiting.shift() : undefined
  if (id === undefined) return out
  s.current.add(id)
  s.wanted--
  out.push({ type: 'turn', id })
  return out
}
