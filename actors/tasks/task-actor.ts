import { isDeepStrictEqual } from 'node:util'
import { z } from 'zod'
import { AbortedError, InvalidParametersError, NotFoundError, OutcomeUnknownError, toWireError } from '../../common/index.ts'
import { type Address, formatAddress } from '../address.ts'
import { AFTER_LOSS, retryDelay } from '../calls/retries.ts'
import { BEGIN_ATTEMPT, END_ATTEMPT, RETRY_TASK, START_TASK } from '../calls/wire.ts'
import { type ActorType, actor, call, type TurnContext } from '../definition.ts'
import { decodeValue } from '../values.ts'
import type { Attempts } from './attempts.ts'
import { TASK_ACTOR, type TaskReport, type TaskStatus } from './client.ts'
import {
  attemptSchema,
  type Outcome,
  outcomeSchema,
  requestSchema,
  retrySchema,
  stateSchema,
  type TaskRequest,
  type TaskState
} from './schema.ts'

/** How often a task checks that its attempt is still running. */
const CHECK_INTERVAL_MS = 10_000
/** A task whose actor finds no room or no node keeps trying for this long, or for its deadline if that is longer. */
const REFUSAL_PATIENCE_MS = 86_400_000
const AFTER_REFUSAL = { max: Infinity, delay: 250, backoff: 2, maxDelay: 10_000 }

type Context = TurnContext<TaskState>

/**
 * Defines the fenced actor that stores one task. Its single timer starts an attempt, checks it, or erases the finished task.
 *
 * @param checkTarget - throws if no task may call that actor
 */
export function taskActor(attempts: Attempts, checkTarget: (to: Address) => void): ActorType<any> {
  return actor(TASK_ACTOR, {
    state: stateSchema,
    idle: 3 * CHECK_INTERVAL_MS,
    readonly: ['get', 'status'],
    calls: {
      [START_TASK]: call(requestSchema, (context: Context, request) => {
        const { state, key } = context
        if (state.request !== undefined) return checkSameCall(key, state.request, request)
        checkTarget(request.to)
        state.request = request
        wakeAfter(context, CHECK_INTERVAL_MS)
        attempts.launch(key)
      }),
      [RETRY_TASK]: call(retrySchema, (context: Context, { token, ...changes }) => {
        const { state, key } = context
        const request = requestOf(context)
        // The first copy of this call may have arrived, and its execution may even have failed since.
        if (state.counts[token] !== undefined) return
        if (state.outcome === undefined || state.outcome.kind === 'done') {
          const status = state.outcome === undefined ? 'has not finished' : 'is done'
          throw new InvalidParametersError(`task ${JSON.stringify(key)} ${status}; only a failed or cancelled task can be started again`)
        }
        checkTarget(request.to)
        context.state = { request: { ...request, ...changes }, counts: { [token]: 1 } }
        wakeAfter(context, CHECK_INTERVAL_MS)
        attempts.launch(key)
      }),
      [BEGIN_ATTEMPT]: call(attemptSchema, ({ state }: Context, attempt) => {
        if (state.request === undefined || state.outcome !== undefined) return undefined
        state.attempt ??= attempt
        return state.attempt.id === attempt.id ? state.request : undefined
      }),
      [END_ATTEMPT]: call(z.object({ id: z.string(), outcome: outcomeSchema }), (context: Context, { id, outcome }) => {
        if (context.state.attempt?.id === id) endAttempt(context, outcome)
      }),
      async $next(context: Context) {
        const { state, key } = context
        if (state.outcome !== undefined) return context.erase()
        wakeAfter(context, CHECK_INTERVAL_MS)
        if (state.attempt === undefined) return attempts.launch(key)
        if (await attempts.isRunning(state.attempt)) return
        const error = new OutcomeUnknownError(`the node that waited for task ${key} was lost: its call may have been executed`)
        endAttempt(context, { kind: 'lost', error: toWireError(error) })
      },
      status: ({ state, key }: Context) => statusOf(state, attempts, key),
      async get(context: Context): Promise<TaskReport> {
        const { outcome } = context.state
        const status = await statusOf(context.state, attempts, context.key)
        if (outcome === undefined) return { status }
        return outcome.kind === 'done'
          ? { status, value: decodeValue(outcome.value, 'result of a task') }
          : { status, error: outcome.error }
      },
      async cancel(context: Context) {
        const { attempt, outcome } = context.state
        if (outcome !== undefined) return
        endAttempt(context, { kind: 'cancelled', error: toWireError(new AbortedError(`task ${context.key} was cancelled`)) })
        if (attempt !== undefined) await attempts.abort(attempt)
      }
    }
  })
}

function requestOf({ state, key }: Pick<Context, 'state' | 'key'>): TaskRequest {
  if (state.request === undefined) throw new NotFoundError(`there is no task ${JSON.stringify(key)}; it was never started, or has expired`)
  return state.request
}

/** @throws NotFoundError if the state is not that of a task */
export async function statusOf(state: TaskState, attempts: Attempts, key: string): Promise<TaskStatus> {
  requestOf({ state, key })
  const { outcome, attempt } = state
  if (outcome === undefined) return attempt === undefined || (await attempts.isQueued(attempt)) ? 'waiting' : 'running'
  return outcome.kind === 'done' || outcome.kind === 'cancelled' ? outcome.kind : 'failed'
}

function wakeAfter({ schedule }: Context, after: number): void {
  schedule('next', { after, call: '$next' })
}

function endAttempt(context: Context, outcome: Outcome): void {
  const { state } = context
  const request = requestOf(context)
  state.attempt = undefined
  state.refusedSince = outcome.kind === 'refused' ? (state.refusedSince ?? Date.now()) : undefined
  const delay = delayAfter(outcome.kind, request, state)
  if (delay === undefined) state.outcome = outcome
  wakeAfter(context, delay ?? request.keep)
}

/** Counts an attempt. Returns the milliseconds until the next one, or undefined if the task has finished. */
function delayAfter(kind: Outcome['kind'], request: TaskRequest, state: TaskState): number | undefined {
  const used = state.counts[kind] ?? 0
  state.counts[kind] = used + 1
  if (kind === 'refused' && Date.now() - state.refusedSince! < Math.max(REFUSAL_PATIENCE_MS, request.deadline))
    return retryDelay(AFTER_REFUSAL, used)
  if (kind === 'lost' && request.idempotent) return retryDelay(AFTER_LOSS, used) ?? delayAfter('failed', request, state)
  return kind === 'failed' ? retryDelay(request.policy, used) : undefined
}

function checkSameCall(id: string, stored: TaskRequest, given: TaskRequest): void {
  const callOf = ({ to, method, argument }: TaskRequest) => [to, method, decodeValue(argument, 'argument of a task')]
  if (isDeepStrictEqual(callOf(stored), callOf(given))) return
  throw new InvalidParametersError(
    `task ${JSON.stringify(id)} is already another call, of ${formatAddress(stored.to)}.${stored.method}; give a new task a new id`
  )
}
