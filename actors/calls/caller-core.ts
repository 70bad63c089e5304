import type { CancelTimer, Env, SetTimer, TimerEvent } from '../../common/index.ts'

/** The most calls that one caller may have in flight to one actor. */
export const MAX_SESSION_CALLS = 1024
/** The most calls that one node may have in flight in total. */
export const MAX_CALLS = 16_384
/** Redirects that are followed without a delay. More than this means that membership views disagree and need time to converge. */
const MAX_HOPS = 6
/** The first and the longest delay before a call is resent. */
const RETRY_DELAY_MS = 20
const MAX_RETRY_DELAY_MS = 1000

/** The node and the activation that calls are sent to. */
export interface Location {
  node: string
  /** Id of the activation that last replied from that node, or '' if none has. */
  activation: string
}

interface SessionCall {
  id: number
  sequence: number
  idempotent: boolean
  /** The time, in milliseconds, at which the call times out. */
  until: number
  phase: 'queued' | 'sent'
  /** Index, in the placement order, of the node that the call was last sent to. */
  choice: number
  /** Whether an earlier attempt was sent and its outcome is unknown. */
  again: boolean
  /** The activation that the earlier attempt may have reached. No other activation can know whether it was executed. */
  activation: string
}

/** The calls from one caller to one actor. They are sent in order, and a resent call goes before later ones. */
interface Session {
  calls: Map<number, SessionCall>
  /** Calls that wait to be sent, unsorted. */
  queue: SessionCall[]
  /** Distinguishes this session from an earlier one with the same actor, whose sequence numbers also started at 1. */
  generation: number
  sequence: number
  location: Location | undefined
  /** Index in the placement order of the node to try. It advances each time that a node refuses the actor. */
  choice: number
  /** Set when a call has to be resent. To preserve order, nothing is sent until every call in flight has returned. */
  recovering: boolean
  /** Set during the delay before the next attempt. */
  pausing: boolean
  attempts: number
  hops: number
}

/** The outgoing calls of one node. This is a pure state machine: the router supplies placement, the network and the clock. */
export interface CallerState {
  sessions: Map<string, Session>
  sessionNames: Map<number, string>
  generations: number
}

export type CallerEvent =
  /** `deadline` is in milliseconds from now. */
  | { type: 'call'; id: number; session: string; idempotent: boolean; deadline: number }
  /** The call was executed or failed permanently. `location` is where the reply came from. */
  | { type: 'answered'; id: number; location?: Location }
  /** The call was not executed because the actor is on `node`. Without `node`, placement decides where to try next. */
  | { type: 'redirected'; id: number; node?: string }
  /** The node refused to host the actor, so the next node in the placement order is tried. */
  | { type: 'refused'; id: number }
  /** The call was not delivered, so it was certainly not executed. */
  | { type: 'undelivered'; id: number }
  /** The call was sent and its outcome is unknown. `answered` means that the actor's node reported this, rather than the transport. */
  | { type: 'lost'; id: number; answered?: boolean }
  /** The caller cancelled the call. */
  | { type: 'ended'; id: number }
  /** Occurs periodically while calls are in flight, and fails those that are past their deadline. */
  | { type: 'tick' }
  | TimerEvent

export type CallerEffect =
  | {
      type: 'send'
      id: number
      /** If undefined, the call goes to the node at index `choice` in the placement order. */
      node: string | undefined
      choice: number
      generation: number
      sequence: number
      again: boolean
      activation: string
    }
  | { type: 'fail'; id: number; reason: 'overloaded' | 'unknown' | 'late' }
  | SetTimer
  | CancelTimer

export function createCallers(): CallerState {
  return { sessions: new Map(), sessionNames: new Map(), generations: 0 }
}

/** Whether a session has no calls in flight, so that a call can bypass routing without overtaking another. */
export function sessionIsIdle(s: CallerState, session: string): boolean {
  return (s.sessions.get(session)?.calls.size ?? 0) === 0
}

/** Whether an attempt of this pending call is in flight, or was lost after it had been sent. */
export function mayHaveRun(s: CallerState, id: number): boolean {
  const name = s.sessionNames.get(id)
  const call = name === undefined ? undefined : s.sessions.get(name)?.calls.get(id)
  return call !== undefined && (call.phase === 'sent' || call.again)
}

/**
 * Delivers calls to actors that may move and to nodes that may fail. It follows redirects and resends undelivered calls. A call that may
 * have been executed is resent if the same activation can deduplicate it, or if it is idempotent. Otherwise its outcome is unknown.
 */
export function callerStep(s: CallerState, event: CallerEvent, env: Env): CallerEffect[] {
  const out: CallerEffect[] = []
  if (event.type === 'timer') {
    const session = s.sessions.get(event.id)
    if (session === undefined) return out
    session.pausing = false
    flush(session, out)
    return out
  }
  if (event.type === 'tick') {
    for (const [id, name] of s.sessionNames) {
      if (s.sessions.get(name)!.calls.get(id)!.until > env.now) continue
      out.push({ type: 'fail', id, reason: 'late' }, ...callerStep(s, { type: 'ended', id }, env))
    }
    return out
  }
  if (event.type === 'call') {
    if (s.sessionNames.size >= MAX_CALLS) return [{ type: 'fail', id: event.id, reason: 'overloaded' }]
    const session = open(s, event.session)
    if (session.calls.size >= MAX_SESSION_CALLS) return [{ type: 'fail', id: event.id, reason: 'overloaded' }]
    s.sessionNames.set(event.id, event.session)
    const { id, idempotent } = event
    const until = env.now + event.deadline
    const call: SessionCall = {
      id,
      sequence: ++session.sequence,
      idempotent,
      until,
      phase: 'sent',
      choice: 0,
      again: false,
      activation: ''
    }
    session.calls.set(id, call)
    queue(session, call)
    flush(session, out)
    return out
  }
  const name = s.sessionNames.get(event.id)
  const session = name === undefined ? undefined : s.sessions.get(name)
  const call = session?.calls.get(event.id)
  if (name === undefined || session === undefined || call === undefined) return out
  switch (event.type) {
    case 'answered':
      if (event.location !== undefined) {
        session.location = event.location
        session.attempts = 0
        session.hops = 0
        session.choice = 0
      }
      end(s, session, call)
      break
    case 'ended':
      // A node that did not reply may be failing, so the next call consults placement.
      if (call.phase === 'sent') session.location = undefined
      end(s, session, call)
      break
    case 'redirected':
      if (call.phase !== 'sent') break
      queue(session, call)
      session.recovering = true
      session.location = event.node === undefined ? undefined : { node: event.node, activation: '' }
      session.hops++
      if (event.node === undefined || session.hops > MAX_HOPS) pause(name, session, env, out)
      break
    case 'refused':
      if (call.phase !== 'sent') break
      queue(session, call)
      session.recovering = true
      session.location = undefined
      // One node refuses each call of a batch separately, but the choice must advance only once.
      if (call.choice === session.choice) session.choice++
      break
    case 'undelivered':
      if (call.phase !== 'sent') break
      queue(session, call)
      session.recovering = true
      session.location = undefined
      pause(name, session, env, out)
      break
    case 'lost':
      if (call.phase !== 'sent') break
      session.recovering = true
      if (call.idempotent && event.answered === true) {
        // Resend it as a new call, because the activation that received it is gone or would repeat the same reply.
        call.sequence = ++session.sequence
        queue(session, call)
        if (!call.again) pause(name, session, env, out)
        call.again = false
      } else if (call.idempotent || call.activation !== '') {
        // Resend it under its old number, so that an activation that has received it does not execute it twice.
        call.again = true
        queue(session, call)
        if (call.idempotent) session.location = undefined
        pause(name, session, env, out)
      } else {
        out.push({ type: 'fail', id: call.id, reason: 'unknown' })
        session.location = undefined
        end(s, session, call)
      }
      break
  }
  flush(session, out)
  if (session.calls.size === 0 && !session.pausing) session.recovering = false
  return out
}

/** The most sessions that one node remembers. At this limit, at least half of them have no calls in flight and can be evicted. */
const MAX_SESSIONS = 2 * MAX_CALLS

function open(s: CallerState, name: string): Session {
  const known = s.sessions.get(name)
  if (known !== undefined) return known
  if (s.sessions.size >= MAX_SESSIONS) forgetIdle(s)
  const session: Session = {
    calls: new Map(),
    queue: [],
    generation: ++s.generations,
    sequence: 0,
    location: undefined,
    choice: 0,
    recovering: false,
    pausing: false,
    attempts: 0,
    hops: 0
  }
  s.sessions.set(name, session)
  return session
}

/** Evicts up to half of the sessions, oldest first, skipping those that are in use. */
function forgetIdle(s: CallerState): void {
  let spare = MAX_SESSIONS / 2
  for (const [name, session] of s.sessions) {
    if (session.calls.size > 0 || session.pausing) continue
    s.sessions.delete(name)
    if (--spare <= 0) return
  }
}

function queue(session: Session, call: SessionCall): void {
  call.phase = 'queued'
  session.queue.push(call)
}

function end(s: CallerState, session: Session, call: SessionCall): void {
  session.calls.delete(call.id)
  s.sessionNames.delete(call.id)
  // A node that refused the actor may have capacity by the time of the next call.
  if (session.calls.size === 0) session.choice = 0
}

/** Delays the session's next attempt, with exponential backoff and jitter. */
function pause(name: string, session: Session, env: Env, out: CallerEffect[]): void {
  if (session.pausing) return
  session.pausing = true
  session.hops = 0
  const delay = Math.min(MAX_RETRY_DELAY_MS, RETRY_DELAY_MS * 2 ** Math.min(session.attempts++, 10))
  out.push({ type: 'setTimer', id: name, delay: delay * (0.5 + env.random.float() / 2) })
}

function flush(session: Session, out: CallerEffect[]): void {
  if (session.pausing) return
  if (session.recovering) {
    for (const call of session.calls.values()) if (call.phase === 'sent') return
    session.recovering = false
  }
  if (session.queue.length > 1) session.queue.sort((a, b) => a.sequence - b.sequence)
  for (const call of session.queue) {
    if (!session.calls.has(call.id)) continue
    call.phase = 'sent'
    call.choice = session.choice
    if (!call.again) call.activation = session.location?.activation ?? ''
    const { id, sequence, again, activation } = call
    const { location, choice, generation } = session
    out.push({ type: 'send', id, node: location?.node, choice, generation, sequence, again, activation })
  }
  session.queue.length = 0
}
