// How actors and programs use tasks. These are calls to a built-in actor, so they also work in a sandbox.
import { randomUUID } from 'node:crypto'
import { setTimeout as sleep } from 'node:timers/promises'
import { AbortedError, DeadlineError, fromWireError, InvalidParametersError, UnreachableError, type WireError } from '../../common/index.ts'
import { address } from '../address.ts'
import { remaining } from '../calls/build-call.ts'
import type { Callable, CallTable, Unary } from '../calls/handle.ts'
import { recordCall } from '../calls/nested-calls.ts'
import { isTransient, type RetryPolicy, retriesOf } from '../calls/retries.ts'
import { currentTurn } from '../calls/scope.ts'
import { RETRY_TASK, START_TASK } from '../calls/wire.ts'
import { encodeValue } from '../values.ts'

export const TASK_ACTOR = 'gradmesh-task'
const DAY_MS = 86_400_000
/** The node of a task may have died, which the mesh must notice first. */
export const TASK_CALL = { idempotent: true, deadline: 60_000 }
const FIRST_POLL_MS = 10
const MAX_POLL_MS = 1000
/** The router waits for other nodes itself, so this many such errors mean that the caller's own node has closed. */
const MAX_UNREACHABLE = 5

interface WaitOptions {
  signal?: AbortSignal
}

export interface TaskOptions extends WaitOptions {
  /** Names the task. If a task of this id exists for the same call, nothing is started. @default a random id */
  id?: string
  /** Whether the call may safely be executed twice. If so, it is repeated after the loss of a node. @default true if there are `retries` */
  idempotent?: boolean
  /** How often the call is repeated after its method has thrown or timed out. @default 0 */
  retries?: number | RetryPolicy
  /**
   * Milliseconds from the start of the handler until it fails with `DeadlineError`, up to 24 days. The wait for the actor does not count,
   * and the calling turn does not limit it.
   *
   * @default one day
   */
  deadline?: number
  /** Milliseconds for which the outcome is kept. @default seven days */
  keep?: number
}

/** The options that replace those of a failed task. */
export type RetryOptions = Pick<TaskOptions, 'idempotent' | 'retries' | 'deadline' | 'signal'>

/** A task is `waiting` until its handler begins, and between its attempts. */
export type TaskStatus = 'waiting' | 'running' | 'done' | 'failed' | 'cancelled'

/** The reply of the method `get` of a task's actor. */
export interface TaskReport {
  status: TaskStatus
  value?: unknown
  error?: WireError
}

/** A task in a list. */
export interface TaskSummary {
  id: string
  /** `name/key` of the called actor. */
  address: string
  method: string
  status: TaskStatus
  /** Why it has failed. */
  error?: { name: string; message: string }
}

/** Calls that outlast their callers. A method that takes an id throws `NotFoundError` if there is no such task. */
export interface Tasks {
  /** Starts a call without waiting for it. Resolves with the task's id once the mesh has stored it. */
  start<Calls extends CallTable, Method extends Unary<Calls>>(
    type: { readonly name: string; readonly calls?: Calls },
    key: string,
    method: Method,
    argument?: Parameters<Calls[Method]>[0],
    options?: TaskOptions
  ): Promise<string>
  /** Waits for the result of the call, or throws its error. `deadline` and `signal` end only the wait, which by default has no limit. */
  result<T = unknown>(id: string, options?: WaitOptions & { deadline?: number }): Promise<T>
  status(id: string, options?: WaitOptions): Promise<TaskStatus>
  /** Makes an unfinished task fail with `AbortedError`, and aborts the `signal` of its handler. */
  cancel(id: string, options?: WaitOptions): Promise<void>
  /**
   * Starts a failed or cancelled task again, with the same id and argument. It keeps the options that are not given.
   *
   * @throws InvalidParametersError if the task is done or has not finished
   */
  retry(id: string, options?: RetryOptions): Promise<void>
}

/** The tasks as a program sees them. */
export interface MeshTasks extends Tasks {
  /** Yields the tasks of the whole mesh in the order of their ids. @throws NoQuorumError if too many nodes are down for a complete list */
  list(options?: WaitOptions): AsyncIterable<TaskSummary>
}

export function tasksOf(callable: Callable): Tasks {
  const ask = async (id: string, method: string, argument: unknown, options: WaitOptions & { deadline?: number }): Promise<any> =>
    await recordCall(callable.call(address(TASK_ACTOR, id), method, argument, { ...TASK_CALL, ...options }))
  return {
    async start({ name }, key, method, argument, options = {}) {
      const { id = randomUUID(), deadline = DAY_MS, keep = 7 * DAY_MS, signal } = options
      if (typeof method !== 'string')
        throw new InvalidParametersError('a task needs a method, as in tasks.start(type, key, method, argument)')
      const encoded = encodeValue(argument, `argument of the task ${name}.${method}`)
      await ask(id, START_TASK, { to: address(name, key), method, argument: encoded, ...retriesOf(options), deadline, keep }, { signal })
      return id
    },
    async result<T>(id: string, { deadline = Infinity, signal }: WaitOptions & { deadline?: number } = {}): Promise<T> {
      const limit = remaining(deadline, currentTurn())
      const end = performance.now() + limit
      let reason = ''
      let unreachable = 0
      for (let pause = FIRST_POLL_MS; performance.now() < end; pause = Math.min(MAX_POLL_MS, 2 * pause)) {
        const options = { signal, deadline: Math.min(TASK_CALL.deadline, end - performance.now()) }
        const report: TaskReport | undefined = await ask(id, 'get', null, options).catch(error => {
          if (!isTransient(error) || (error instanceof UnreachableError && ++unreachable > MAX_UNREACHABLE)) throw error
          reason ||= ` (${error.message})`
        })
        if (report?.error !== undefined) throw fromWireError(report.error)
        if (report?.status === 'done') return report.value as T
        if (report !== undefined) reason = `, and is still ${report.status}`
        await sleep(Math.max(0, Math.min(pause, end - performance.now())), undefined, { signal }).catch(() => {
          throw new AbortedError(`the wait for task ${id} was cancelled`)
        })
      }
      throw new DeadlineError(`task ${id} has not finished within ${limit} ms${reason}`)
    },
    status: (id, { signal } = {}) => ask(id, 'status', null, { signal }),
    cancel: (id, { signal } = {}) => ask(id, 'cancel', null, { signal }),
    async retry(id, { signal, deadline, retries, idempotent } = {}) {
      const given = retriesOf({ retries, idempotent })
      const changes = {
        ...(retries !== undefined && { policy: given.policy }),
        ...((idempotent !== undefined || given.idempotent) && { idempotent: given.idempotent }),
        ...(deadline !== undefined && { deadline })
      }
      await ask(id, RETRY_TASK, { token: randomUUID(), ...changes }, { signal })
    }
  }
}
