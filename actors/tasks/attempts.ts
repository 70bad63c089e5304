import { randomUUID } from 'node:crypto'
import { setTimeout as sleep } from 'node:timers/promises'
import { toWireError } from '../../common/index.ts'
import type { RuntimeContext } from '../activation/index.ts'
import { executionOf, MAX_DEADLINE_MS, usedFractionOf } from '../calls/execution.ts'
import { type Callable, outsideTurns } from '../calls/index.ts'
import { isLoss, isTransient, wasNotExecuted } from '../calls/retries.ts'
import { BEGIN_ATTEMPT, END_ATTEMPT } from '../calls/wire.ts'
import { decodeValue, encodeValue, MAX_VALUE } from '../values.ts'
import { TASK_ACTOR, TASK_CALL } from './client.ts'
import type { Attempt, Outcome, TaskRequest } from './schema.ts'

/**
 * The request of each is the id of an attempt. The first replies with a byte that is 1 if the attempt is running, and with a
 * second that is 1 if its call still waits for the actor. With the last, the actor's node says that the handler has begun.
 */
const RUNNING_PROTOCOL = '/gradmesh/task-running/1.0.0'
const ABORT_PROTOCOL = '/gradmesh/task-abort/1.0.0'
const BEGUN_PROTOCOL = '/gradmesh/task-begun/1.0.0'
const ASK_TIMEOUT_MS = 3000
const RETRY_DELAY_MS = 1000
/** The result must fit into one reply together with the task's status. */
const MAX_RESULT_BYTES = MAX_VALUE - 64

/** Makes the calls of tasks. They run outside the turns of a task's actor, which can therefore answer, move or be passivated meanwhile. */
export class Attempts {
  readonly #init: RuntimeContext & { router: Callable }
  readonly #running = new Map<string, AbortController>()
  /** The running attempts whose handlers have not begun. */
  readonly #queued = new Set<string>()
  readonly #unregister: (() => void)[]

  constructor(init: RuntimeContext & { router: Callable }) {
    this.#init = init
    const decode = (id: Uint8Array) => new TextDecoder().decode(id)
    this.#unregister = [
      init.mesh.handle(RUNNING_PROTOCOL, id => Uint8Array.of(Number(this.#running.has(decode(id))), Number(this.#queued.has(decode(id))))),
      init.mesh.handle(BEGUN_PROTOCOL, id => {
        this.#queued.delete(decode(id))
        return new Uint8Array(0)
      }),
      init.mesh.handle(ABORT_PROTOCOL, id => {
        this.#running.get(decode(id))?.abort()
        return new Uint8Array(0)
      })
    ]
  }

  launch(task: string): void {
    const { self, logger } = this.#init
    const [id, controller] = [randomUUID(), new AbortController()]
    this.#running.set(id, controller)
    this.#queued.add(id)
    void outsideTurns(() => this.#run(task, { node: self, id }, controller.signal))
      // The task's timer finds that the attempt is gone.
      .catch(error => logger.debug(`an attempt of task ${task} has ended early: ${error.message}`))
      .finally(() => {
        this.#running.delete(id)
        this.#queued.delete(id)
      })
  }

  /** A node that does not answer is believed to run its attempts until the mesh declares it dead. */
  async isRunning(attempt: Attempt): Promise<boolean> {
    const { mesh, self } = this.#init
    if (attempt.node === self) return this.#running.has(attempt.id)
    return await this.#ask(RUNNING_PROTOCOL, attempt).then(
      ([answer]) => answer === 1,
      () => mesh.alive().includes(attempt.node)
    )
  }

  /** Whether the call of an attempt still waits for its actor. If its node does not answer, the handler may have begun. */
  async isQueued(attempt: Attempt): Promise<boolean> {
    if (attempt.node === this.#init.self) return this.#queued.has(attempt.id)
    return await this.#ask(RUNNING_PROTOCOL, attempt).then(
      ([, answer]) => answer === 1,
      () => false
    )
  }

  /** Tells the node of an attempt that its handler has begun on this node. */
  begun(attempt: Attempt): void {
    const { self, logger } = this.#init
    if (attempt.node === self) this.#queued.delete(attempt.id)
    else this.#ask(BEGUN_PROTOCOL, attempt).catch(error => logger.debug(`a running task is still listed as waiting: ${error.message}`))
  }

  async abort(attempt: Attempt): Promise<void> {
    const { self, logger } = this.#init
    if (attempt.node === self) this.#running.get(attempt.id)?.abort()
    else await this.#ask(ABORT_PROTOCOL, attempt).catch(error => logger.warn(`a cancelled task may still be running: ${error.message}`))
  }

  close(): void {
    for (const off of this.#unregister) off()
    for (const controller of this.#running.values()) controller.abort()
  }

  #ask(protocol: string, { node, id }: Attempt): Promise<Uint8Array> {
    return this.#init.mesh.request(node, protocol, new TextEncoder().encode(id), { deadline: ASK_TIMEOUT_MS })
  }

  async #run(task: string, attempt: Attempt, signal: AbortSignal): Promise<void> {
    // The attempt is durable before the call is sent, so no other node can execute it again without knowing.
    const request = (await this.#tell(task, BEGIN_ATTEMPT, attempt, signal)) as TaskRequest | undefined
    if (request !== undefined)
      await this.#tell(task, END_ATTEMPT, { id: attempt.id, outcome: await this.#execute(request, attempt, signal) }, signal)
  }

  async #execute({ to, method, argument, deadline }: TaskRequest, { id }: Attempt, signal: AbortSignal): Promise<Outcome> {
    const sentAt = performance.now()
    try {
      const target = { ...to, execution: executionOf(deadline, id) }
      const options = { deadline: MAX_DEADLINE_MS, signal }
      const value = await this.#init.router.call(target, method, decodeValue(argument, 'argument of a task'), options)
      return { kind: 'done', value: encodeValue(value, `result of the task ${to.actor}.${method}`, MAX_RESULT_BYTES) }
    } catch (error) {
      if (wasNotExecuted(error, to.actor)) return { kind: 'refused', error: toWireError(error) }
      const usedFraction = usedFractionOf(error, (performance.now() - sentAt) / deadline)
      return { kind: isLoss(error, usedFraction) ? 'lost' : 'failed', error: toWireError(error) }
    }
  }

  /** Calls the task's actor until it has a quorum. */
  async #tell(key: string, method: string, argument: unknown, signal: AbortSignal): Promise<unknown> {
    for (; ; await sleep(RETRY_DELAY_MS, undefined, { signal, ref: false })) {
      try {
        return await this.#init.router.call({ actor: TASK_ACTOR, key }, method, argument, { ...TASK_CALL, signal })
      } catch (error) {
        if (!isTransient(error)) throw error
      }
    }
  }
}
