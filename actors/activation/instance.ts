import { inspect } from 'node:util'
import pLimit, { type LimitFunction } from 'p-limit'
import {
  ActorError,
  AdmissionError,
  GradmeshError,
  InvalidParametersError,
  type Logger,
  NotDeliveredError,
  NotFoundError,
  OutcomeUnknownError,
  OverloadedError,
  shareDetails
} from '../../common/index.ts'
import { type Address, formatAddress } from '../address.ts'
import { type Callable, DOWN, inTurn, Queue, type TurnScope, traced } from '../calls/index.ts'
import type { AnyDefinition, CallHandler, Down, InboxMessage } from '../definition.ts'
import { encodePayload, isolatePayload } from '../payload.ts'
import {
  type Commit,
  type CommitSource,
  type FiredTimer,
  openState,
  type Patch,
  type PersistentState,
  prepareCommit,
  type TimerChange,
  TimerChanges,
  validate,
  versioned
} from '../state/index.ts'
import { copyContainers, encodeValue, isStream } from '../values.ts'
import { blameActor, deniesExecution, toActorError } from './actor-errors.ts'
import { type Actions, Context, type Effect, eventSize, MAX_EMITTED_BYTES } from './context.ts'
import type { TurnInput } from './turn.ts'
import { waitForShutdown } from './wait-for-shutdown.ts'

/** The services that an activation provides to its instance. */
export interface InstanceServices {
  address: Address
  /** Known once the activation is open. */
  epoch(): number
  logger: Logger
  callable: Callable
  /** Ids of the devices that were leased for the activation. */
  devices: readonly string[]
  effect(effect: Effect): void
  /** Built-in actors pass the errors of their calls on unchanged. Their methods are safe to repeat, and their callers retry by class. */
  builtIn?: boolean | undefined
  /** Lets a sandbox that is short of memory passivate the actor. Only an actor with persistent state has it. */
  eviction?: { idleSince(): number | undefined; passivate(): Promise<void> } | undefined
  /** Rewrites the message of an error that the actor's code threw, before it is logged or sent to the caller. */
  explain?(error: unknown): void
}

/** The most messages that may wait in the inbox of a `run` loop. The mailbox never delivers more than this. */
const MAX_INBOX = 1024
export const noInput: AsyncIterable<unknown> = {
  [Symbol.asyncIterator]: () => ({ next: async () => ({ done: true, value: undefined }) })
}

/** Runs the handlers of one activation and holds its state. It lives in the process that runs the actor's code. */
export class Instance {
  readonly #definition: AnyDefinition
  readonly #services: InstanceServices
  readonly #name: string
  /** Signals the code that `create` has started to end. */
  readonly #ended: AbortController | undefined
  readonly #actions: Actions
  readonly #inbox: Queue<InboxMessage> | undefined
  /** Messages that the `run` loop has not handled yet, each with a function that withdraws it. */
  readonly #unhandled = new Map<InboxMessage, () => void>()
  /** Signals the `run` loop to end. */
  readonly #stopLoop: AbortController | undefined
  #loop: Promise<void> | undefined
  /** The queue of `#inOrder`. It is created on first use, to keep idle actors small. */
  #turnQueue: LimitFunction | undefined
  /** The number of handlers in progress. */
  #running = 0
  /** Called when the last handler in progress ends. */
  #onIdle: (() => void) | undefined
  #stopped = false
  /** The events and timer changes since the last commit. */
  #emitted: Effect[] = []
  #timers: TimerChange[] = []
  #timerChanges: TimerChanges | undefined
  /** The number of commits that have changed something. */
  #commits = 0
  #erased = false
  /** Size of `#emitted`. */
  #bytes = 0
  /** Set once a persistent state has been loaded. */
  #source: CommitSource | undefined
  /** Settles when the latest commit that waits for an asynchronous schema is over. Later commits queue behind it. */
  #committing: Promise<void> | undefined
  /** Why the last refused commit was rolled back. Interleaved turns use it to notice that they lost changes. */
  #rollback: Error | undefined
  #opened = false

  constructor(definition: AnyDefinition, services: InstanceServices) {
    this.#definition = definition
    this.#services = services
    this.#name = formatAddress(services.address)
    if (definition.create !== undefined) this.#ended = new AbortController()
    if (definition.run !== undefined) {
      this.#inbox = new Queue(MAX_INBOX)
      this.#stopLoop = new AbortController()
    }
    const { address, epoch, devices, logger, callable } = services
    this.#actions = {
      address,
      epoch,
      devices,
      logger,
      callable,
      state: undefined,
      events: definition.events ?? {},
      calls: definition.calls,
      persistent: definition.state !== undefined,
      effect: effect => this.#effect(effect)
    }
  }

  /**
   * Loads or creates the state.
   *
   * @returns the paths of stored fields that the schema does not know
   * @throws VersionError, InvalidParametersError, or ActorError if the actor's code throws or its state is not serializable
   */
  async open(kept: PersistentState | undefined): Promise<string[]> {
    const definition = this.#definition
    const { key } = this.#services.address
    let unknownPaths: string[] = []
    try {
      if (definition.state !== undefined) {
        const opened = await openState(definition.state, { name: this.#name, key }, kept, blameActor)
        const { schema } = versioned(definition.state)
        const warn = (message: string) => this.#services.logger.warn(message)
        this.#source = { name: this.#name, schema, kept: opened.kept, holder: this.#actions, encode: blameActor, warn }
        this.#actions.state = opened.state
        unknownPaths = opened.unknownPaths
      } else if (definition.create !== undefined) {
        this.#actions.state = await definition.create({
          key,
          devices: this.#services.devices,
          logger: this.#services.logger,
          signal: this.#ended!.signal
        })
      }
    } catch (error) {
      throw this.#thrown(`the activation of ${this.#name}`, error)
    }
    this.#opened = true
    return unknownPaths
  }

  /**
   * Executes one message, until its handler and its result stream have ended.
   *
   * @returns the result in the form that `t.reply` requests, or a promise of it
   * @throws ActorError, or the GradmeshError that the handler threw. Persistent state is then rolled back, unless the actor is reentrant
   */
  turn(t: TurnInput): unknown {
    if (t.method === DOWN) {
      const own: CallHandler<any, any> = (context, argument) => this.#definition.down?.(context as any, argument as Down)
      return this.#inbox === undefined ? this.#execute(t, own) : this.#inOrder(async () => this.#execute(t, own))
    }
    const { calls } = this.#definition
    const handler = Object.hasOwn(calls, t.method) ? (calls[t.method] as CallHandler<any, any>) : undefined
    // A timer's turn has the actor itself as its caller.
    const isDenied = t.caller === undefined && this.#definition.private?.includes(t.method) === true
    if (handler === undefined || isDenied) {
      // The loop never sees this message, so it is still waiting for one.
      if (this.#inbox !== undefined) this.#services.effect({ type: 'next' })
      if (isDenied)
        throw new AdmissionError(`the method ${JSON.stringify(t.method)} of ${this.#name} is private: only timers and actors may call it`)
      throw new NotFoundError(`${this.#name} has no method ${JSON.stringify(t.method.slice(0, 80))}`)
    }
    return this.#inbox === undefined ? this.#validateAndExecute(t, handler) : this.#enqueue(t, handler, this.#inbox)
  }

  /** Starts the actor's `run` loop and settles when it ends. Returns undefined if the actor has none. */
  run(): Promise<void> | undefined {
    const { run } = this.#definition
    const queue = this.#inbox
    if (run === undefined || queue === undefined) return undefined
    const next = () => {
      if (queue.length === 0) this.#services.effect({ type: 'next' })
      return queue.next()
    }
    // Leaving a `for await` does not end the inbox: the loop may come back to it.
    const inbox: AsyncIterable<InboxMessage> = {
      [Symbol.asyncIterator]: () => ({ next, return: async () => ({ done: true, value: undefined }) })
    }
    const context = Object.assign(new Context(this.#actions, undefined), { inbox })
    Object.defineProperty(context, 'signal', { value: this.#stopLoop!.signal })
    const scope: TurnScope = {
      actor: this.#name,
      epoch: this.#services.epoch(),
      chain: [],
      deadline: Number.POSITIVE_INFINITY,
      trace: undefined,
      ended: false
    }
    const loop = inTurn(scope, async () => run(context as any)).then(
      () => this.#withdrawUnhandled(),
      error => {
        if (!(error instanceof GradmeshError)) this.#log(`the run loop of ${this.#name}`, error)
        throw error
      }
    )
    // The error is logged above and reaches the caller through `loop`.
    this.#loop = loop.catch(() => {})
    return loop
  }

  /** Returns the changes that were committed since the last call, or undefined if there are none or the state is not persistent. */
  patch(): Patch | undefined {
    return this.#source?.kept.patch()
  }

  /** Signals the `run` loop to end, waits for it, and commits the changes that were made outside of turns. */
  async stop(): Promise<void> {
    this.#stopped = true
    this.#stopLoop?.abort()
    this.#inbox?.close()
    await this.#loop
    try {
      if (this.#running === 0) await this.#commit()
    } catch (error) {
      this.#services.logger.warn(`the last changes of ${this.#name} are lost: ${(error as Error).message}`)
    }
  }

  async close(killed = false): Promise<void> {
    this.#stopLoop?.abort()
    this.#ended?.abort()
    this.#inbox?.close()
    this.#withdrawUnhandled()
    // After a failure, handlers may still be running and using the resources that `destroy` releases.
    if (!this.#stopped && !killed) {
      if (this.#loop !== undefined) await waitForShutdown(this.#loop)
      if (this.#running > 0) await waitForShutdown(new Promise(resolve => (this.#onIdle = resolve)))
    }
    if (this.#opened && this.#definition.create !== undefined)
      await waitForShutdown(Promise.resolve(this.#definition.destroy?.(this.#actions.state)))
  }

  /** Buffers events, timer changes and erasure until the commit, because the turn may still fail. */
  #effect(effect: Effect): void {
    if (effect.type === 'emit') this.#emit(effect)
    else if (effect.type === 'timers') this.#timers.push(...effect.changes)
    else if (effect.type === 'erase') this.#erased = true
    else this.#services.effect(effect)
    if (this.#running > 0 || !['emit', 'timers', 'erase'].includes(effect.type)) return
    const keep = () => this.#services.effect({ type: 'keep' })
    const pending = this.#commit()
    // A refused commit has been logged, and no caller waits for this one.
    if (pending !== undefined) pending.then(keep).catch(() => {})
    else keep()
  }

  /** @throws ActorError if the buffered events exceed the limit */
  #emit(effect: Extract<Effect, { type: 'emit' }>): void {
    this.#bytes += eventSize(effect.value)
    if (this.#bytes > MAX_EMITTED_BYTES) throw new ActorError(`${this.#name} emits more than ${MAX_EMITTED_BYTES} bytes in one turn`)
    this.#emitted.push(effect)
  }

  /**
   * Validates the state and commits it together with the timers and events. A turn that fails later rolls back to this point.
   *
   * @param moment - `end` at the end of a handler, and `read` if that handler is trusted not to have changed the state
   * @returns a promise only if the schema is asynchronous
   * @throws ActorError, TooLargeError if the changes cannot be committed; they are then rolled back and logged
   */
  #commit(moment?: 'end' | 'read'): Promise<void> | undefined {
    if (this.#committing !== undefined) return this.#committing.then(() => this.#commit(moment))
    const [source, erased] = [this.#source, this.#erased]
    // Interleaved turns may add more while an asynchronous schema runs. Those additions belong to the next commit.
    const [timerCount, eventCount] = [this.#timers.length, this.#emitted.length]
    const isAtRest = () => moment === 'end' && this.#running === 1 && this.#inbox === undefined
    const apply = (commit: Commit | undefined) => {
      if (timerCount > 0) this.#changeTimers(this.#timers.splice(0, timerCount))
      if (erased || commit?.fields !== undefined || timerCount + eventCount > 0) this.#commits++
      if (erased) source?.kept.erase()
      else if (commit !== undefined) source?.kept.commit(commit)
      if (eventCount > 0) for (const effect of this.#emitted.splice(0, eventCount)) this.#services.effect(effect)
      this.#bytes = 0
      if (erased) this.#services.effect({ type: 'erase' })
    }
    try {
      const commit = erased || source === undefined || moment === 'read' ? undefined : prepareCommit(source, isAtRest)
      if (!(commit instanceof Promise)) return void apply(commit)
      const pending = commit
        .then(apply)
        .catch(error => this.#refuse(error))
        .finally(() => (this.#committing = undefined))
      // The caller of this commit gets its error; later commits only wait for it.
      this.#committing = pending.catch(() => {})
      return pending
    } catch (error) {
      this.#refuse(error)
    }
  }

  #changeTimers(changes: TimerChange[]): void {
    // The effect throws if there would be too many timers.
    this.#services.effect({ type: 'timers', changes })
    this.#timerChanges ??= new TimerChanges()
    this.#timerChanges.add(changes)
  }

  /** Whether a timer has been cancelled or replaced since it fired, even by an interleaved turn that has not ended. */
  #isCancelled(timer: FiredTimer): boolean {
    return this.#timerChanges?.isOutdated(timer) === true || this.#timers.some(change => change.name === timer.name)
  }

  /** Rolls back a commit that failed. */
  #refuse(reason: unknown): never {
    // The handler has run, and would exceed the limit again.
    const cause =
      reason instanceof OverloadedError ? new ActorError(`the changes of ${this.#name} were rolled back: ${reason.message}`) : reason
    const error = this.#thrown(`the state schema of ${this.#name}`, cause)
    if (cause === error) this.#services.logger.warn(error.message)
    this.#rollback = error
    this.#undo()
    throw error
  }

  /** Logs an exception of the actor's code with its stack trace. */
  #log(what: string, error: unknown): void {
    this.#services.explain?.(error)
    this.#services.logger.error(`${what} threw ${inspect(error)}`)
  }

  /** Logs an exception of the actor's code and returns the error for the caller. An error of this package is an answer, unless it misleads. */
  #thrown(what: string, error: unknown, misleads = false): GradmeshError {
    const isAnswer = error instanceof GradmeshError && !misleads
    if (!isAnswer) this.#log(what, error)
    const answer = isAnswer ? error : toActorError(what, error)
    return this.#services.builtIn === true ? answer : shareDetails(answer)
  }

  #undo(): void {
    if (this.#source !== undefined) this.#actions.state = this.#source.kept.restore()
    this.#timers = []
    this.#emitted = []
    this.#bytes = 0
    this.#erased = false
  }

  #validateAndExecute(t: TurnInput, handler: CallHandler<any, any>): unknown {
    // The `run` loop may have taken this message before another turn erased the actor.
    if (this.#erased) throw new NotDeliveredError(`${this.#name} was erased: call again`)
    if (handler.schema === undefined) return this.#execute(t, handler)
    const what = `the argument of ${this.#name}.${t.method}`
    return validate(handler.schema, t.argument, what).then(
      // A default in the schema may give every call the same object.
      argument => this.#execute({ ...t, argument: copyContainers(argument) }, handler),
      error => {
        throw this.#thrown(`the schema for ${what}`, error)
      }
    )
  }

  #execute(t: TurnInput, handler: CallHandler<any, any>): unknown {
    if (t.timer !== undefined && this.#isCancelled(t.timer)) throw new NotDeliveredError(`timer ${t.timer.name} was cancelled`)
    const scope: TurnScope = {
      actor: this.#name,
      epoch: this.#services.epoch(),
      chain: t.chain,
      deadline: t.execution?.begin() ?? t.deadline,
      trace: t.trace,
      ended: false,
      calls: { count: 0 }
    }
    const context = new Context(this.#actions, t)
    const run = () => inTurn(scope, () => this.#toReply(t, handler(context, t.argument, t.input)))
    const what = `${this.#name}.${t.method}`
    const [rollback, commits] = [this.#rollback, this.#commits]
    const readOnly = this.#readOnly(t.method)
    const checkRollback = () => {
      if (this.#rollback === rollback) return
      throw new OutcomeUnknownError(`${what} may have lost changes because an interleaved turn was rolled back: ${this.#rollback?.message}`)
    }
    const commit = (answer: unknown) => {
      checkRollback()
      if (readOnly === 'checked' && !this.#source!.kept.matches(this.#actions.state))
        throw new ActorError(`${what} is listed as readonly but changed the state; the changes were rolled back`)
      // A reply must not reveal the uncommitted changes of an interleaved turn.
      const pending = this.#commit(readOnly !== undefined && this.#running === 1 ? 'read' : 'end')
      return pending === undefined ? done(answer) : pending.then(checkRollback).then(() => done(answer))
    }
    const done = (answer: unknown) => {
      this.#endTurn(scope)
      return answer
    }
    this.#running++
    try {
      const answer = t.trace === undefined ? run() : traced(what, t.trace, async () => run())
      const committed = answer instanceof Promise ? answer.then(commit) : commit(answer)
      return committed instanceof Promise ? committed.catch(error => this.#failed(what, scope, commits, error)) : committed
    } catch (error) {
      return this.#failed(what, scope, commits, error)
    }
  }

  /** A `readonly` method is checked if that is cheap, and if no other code of the actor may be changing the state meanwhile. */
  #readOnly(method: string): 'checked' | 'trusted' | undefined {
    const { readonly, reentrant, run } = this.#definition
    const kept = this.#source?.kept
    if (kept === undefined || run !== undefined || readonly?.includes(method) !== true) return undefined
    if (!kept.isSmall) return 'trusted'
    return reentrant !== true && kept.matches(this.#actions.state) ? 'checked' : undefined
  }

  /**
   * Ends a turn that failed. Throws the error for its caller, or returns a promise that rejects with it.
   *
   * @param commits - the number of commits when the turn began
   */
  #failed(what: string, scope: TurnScope, commits: number, cause: unknown): Promise<never> {
    const fail = (): never => {
      this.#endTurn(scope)
      const misleads = this.#services.builtIn !== true && deniesExecution(cause, scope.calls!.count, this.#commits > commits)
      throw this.#thrown(what, cause, misleads)
    }
    if (this.#definition.reentrant !== true) {
      this.#undo()
      fail()
    }
    // Some of the changes may be those of other turns, so they are committed if they are valid. A refused commit logs its own error.
    return (async () => await this.#commit('end'))().then(fail, fail)
  }

  #endTurn(scope: TurnScope): void {
    scope.ended = true
    if (--this.#running === 0) this.#onIdle?.()
  }

  /** Converts a handler's result to the form that the caller requested. */
  #toReply(t: TurnInput, result: unknown): unknown {
    if (result instanceof Promise) return result.then(value => this.#toReply(t, value))
    const what = `${this.#name}.${t.method}`
    if (isStream(result)) {
      if (t.give === undefined) throw new InvalidParametersError(`${what} returns a stream: use stream() in a program`)
      return this.#stream(what, result, t.give)
    }
    if (t.give !== undefined) throw new InvalidParametersError(`${what} returns a value: use call()`)
    if (t.reply === 'as-is') return result
    return blameActor(() =>
      t.reply === 'bytes' ? encodePayload(result, `result of ${what}`) : isolatePayload(result, `result of ${what}`)
    )
  }

  async #stream(what: string, items: AsyncIterable<unknown>, give: NonNullable<TurnInput['give']>): Promise<void> {
    if (!(await give())) return
    for await (const item of items) {
      const encoded = blameActor(() => encodeValue(item, `item of ${what}`))
      await this.#commit()
      if (!(await give(encoded))) return
    }
  }

  /** Passes a message to the `run` loop. Its turn starts when the loop handles it. */
  #enqueue(t: TurnInput, handler: CallHandler<any, any>, inbox: Queue<InboxMessage>): Promise<unknown> {
    const { promise, resolve, reject } = Promise.withResolvers<unknown>()
    const signal = t.signal()
    const message: InboxMessage = {
      method: t.method,
      argument: t.argument,
      from: t.from,
      handle: async () => {
        // The caller may have cancelled.
        if (!this.#unhandled.delete(message)) return
        signal.removeEventListener('abort', withdraw)
        await this.#inOrder(async () => {
          try {
            const pending = this.#commit()
            if (pending !== undefined) await pending
          } catch (error) {
            reject(error)
            throw error
          }
          await (async () => this.#validateAndExecute(t, handler))().then(resolve, reject)
        })
      }
    }
    const withdraw = () => {
      if (this.#unhandled.delete(message)) reject(new NotDeliveredError(`${this.#name} did not handle ${t.method}: call again`))
    }
    this.#unhandled.set(message, withdraw)
    signal.addEventListener('abort', withdraw, { once: true })
    if (signal.aborted || !inbox.push(message)) withdraw()
    return promise
  }

  #withdrawUnhandled(): void {
    for (const withdraw of [...this.#unhandled.values()]) withdraw()
  }

  /** Serializes turns, so that they do not interleave even if the `run` loop starts several at once. */
  #inOrder<T>(run: () => Promise<T>): Promise<T> {
    if (this.#definition.reentrant === true) return run()
    this.#turnQueue ??= pLimit(1)
    return this.#turnQueue(run)
  }
}
