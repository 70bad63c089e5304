import { InvalidParametersError, type Logger } from '../../common/index.ts'
import { type Address, address } from '../address.ts'
import {
  type Callable,
  createHandle,
  currentTurn,
  type Emitted,
  type Handle,
  type HandleOptions,
  type ListWorkers,
  MAP_WORKERS,
  type MapCalls,
  mapCalls,
  outgoingTrace,
  type WorkerList
} from '../calls/index.ts'
import type { ActorType, CallTable, EventSchemas, EventTable, TimerSpec, TurnContext } from '../definition.ts'
import { readView, type ViewQuery, watchView } from '../devices/view.ts'
import type { TimerChange } from '../state/index.ts'
import { type Tasks, tasksOf } from '../tasks/client.ts'
import { encodeForStorage, encodeValue } from '../values.ts'
import type { TurnInput } from './turn.ts'

/** A request, other than a call, from an actor's code to its activation. */
export type Effect =
  | { type: 'emit'; event: string; value: Uint8Array }
  | { type: 'timers'; changes: TimerChange[] }
  | { type: 'monitor'; target: Address; linked: boolean }
  | { type: 'unmonitor'; target: Address }
  | { type: 'passivate' }
  | { type: 'erase' }
  /** The `run` loop is ready for another message. */
  | { type: 'next' }
  /** The changes so far have been reported, and are committed together with the next ones. */
  | { type: 'changed' }
  /** The state changes, events and timers from outside of turns must be made durable and published. */
  | { type: 'keep' }
  /** The process that ran the actor's code is gone. */
  | { type: 'lost'; error: Error }

/** What all contexts of one activation share. */
export interface Actions {
  address: Address
  epoch(): number
  devices: readonly string[]
  logger: Logger
  callable: Callable
  state: unknown
  events: EventSchemas
  /** The actor's handlers, by method name. */
  calls: object
  /** Whether the actor has persistent state. Timers require it, because they are stored with the state. */
  persistent: boolean
  effect(effect: Effect): void
}

const MAX_NAME = 128

/** The context of one turn, or of the `run` loop. Its functions are bound, so handlers can destructure them. */
export class Context implements TurnContext<any, EventTable> {
  readonly #actions: Actions
  readonly #turn: TurnInput | undefined

  constructor(actions: Actions, turn: TurnInput | undefined) {
    this.#actions = actions
    this.#turn = turn
  }

  get state(): any {
    return this.#actions.state
  }

  set state(value: any) {
    this.#actions.state = value
  }

  get actor(): string {
    return this.#actions.address.actor
  }

  get key(): string {
    return this.#actions.address.key
  }

  get logger(): Logger {
    return this.#actions.logger
  }

  get devices(): readonly string[] {
    return this.#actions.devices
  }

  get epoch(): number {
    return this.#actions.epoch()
  }

  get from(): string {
    return this.#turn?.from ?? ''
  }

  get caller(): string | undefined {
    return this.#turn?.caller
  }

  get signal(): AbortSignal {
    return this.#turn!.signal()
  }

  // These are getters, so that a turn that does not use them pays nothing for them.
  get nodes(): TurnContext<any>['nodes'] {
    return options => readView(this.#actions.callable, {}, options)
  }

  get watchNodes(): TurnContext<any>['watchNodes'] {
    return ({ signal = this.signal } = {}) => watchView(this.#actions.callable, {}, { signal })
  }

  get peers(): TurnContext<any>['peers'] {
    return (type, options) => readView(this.#actions.callable, this.#peersOf(type), options)
  }

  get watchPeers(): TurnContext<any>['watchPeers'] {
    return (type, { signal = this.signal } = {}) => watchView(this.#actions.callable, this.#peersOf(type), { signal })
  }

  #peersOf(type: { name: string } | undefined): ViewQuery {
    if (type === undefined) return { actor: this.actor, except: this.key }
    if (typeof type.name === 'string') return { actor: type.name }
    throw new InvalidParametersError('the first argument of peers() and watchPeers() is an actor type or undefined; options come second')
  }

  readonly at = <Calls extends CallTable, Events extends EventTable>(
    type: ActorType<Calls, Events>,
    key: string,
    options?: HandleOptions
  ): Handle<Calls, Events> => {
    return createHandle(this.#actions.callable, type, key, options)
  }

  get map(): MapCalls {
    const { callable } = this.#actions
    return ({ name: actor }, method, inputs, options = {}) => {
      const listWorkers: ListWorkers = query => callable.call(address(actor, 'map'), MAP_WORKERS, query) as Promise<WorkerList>
      // Code that outlives its turn has no signal to follow.
      const signals = [options.signal, currentTurn() && this.signal].filter(signal => signal !== undefined)
      return mapCalls({ callable, actor, method, options: { ...options, signal: AbortSignal.any(signals) }, listWorkers }, inputs)
    }
  }

  get tasks(): Tasks {
    return tasksOf(this.#actions.callable)
  }

  readonly emit = (event: string, value: unknown): void => {
    if (!Object.hasOwn(this.#actions.events, event)) {
      throw new InvalidParametersError(`${this.actor} defines no event ${JSON.stringify(event)}`)
    }
    const checked = this.#actions.events[event]!['~standard'].validate(value)
    if (checked instanceof Promise) throw new InvalidParametersError(`the schema of event ${event} is asynchronous: use a synchronous one`)
    if (checked.issues !== undefined) throw new InvalidParametersError(`event ${event} of ${this.actor}: ${checked.issues[0]?.message}`)
    const trace = outgoingTrace(currentTurn()?.trace)
    const emitted: Emitted = { value: checked.value, ...(trace && { trace }) }
    this.#actions.effect({ type: 'emit', event, value: encodeValue(emitted, `event ${event}`, MAX_EVENT_BYTES) })
  }

  readonly schedule = (name: string, { after, call, argument }: TimerSpec): void => {
    if (!this.#actions.persistent)
      throw new InvalidParametersError(`${this.actor} cannot use timers because it keeps no state: define a state`)
    if (name === '' || name.length > MAX_NAME || !(Number.isFinite(after) && after >= 0)) {
      throw new InvalidParametersError(
        `invalid timer ${JSON.stringify(name.slice(0, MAX_NAME))} after ${after} ms: use a name of 1 to ${MAX_NAME} characters and a delay of 0 ms or more`
      )
    }
    const { calls } = this.#actions
    if (typeof call !== 'string' || !Object.hasOwn(calls, call)) {
      const methods = Object.keys(calls).join(', ').slice(0, 400)
      throw new InvalidParametersError(
        `timer ${name} calls ${JSON.stringify(String(call).slice(0, 80))}, which is not a method of ${this.actor}; use one of: ${methods}`
      )
    }
    const encoded = encodeForStorage(argument, `argument of timer ${name}`, MAX_TIMER_ARGUMENT_BYTES)
    this.#actions.effect({ type: 'timers', changes: [{ name, timer: { due: Date.now() + after, method: call, argument: encoded } }] })
  }

  readonly unschedule = (name: string): void => {
    // No timer can have a name this long.
    if (name.length > MAX_NAME) return
    this.#actions.effect({ type: 'timers', changes: [{ name }] })
  }

  readonly monitor = ({ actor, key }: Address): void => {
    this.#actions.effect({ type: 'monitor', target: address(actor, key), linked: false })
  }

  readonly link = ({ actor, key }: Address): void => {
    this.#actions.effect({ type: 'monitor', target: address(actor, key), linked: true })
  }

  readonly unmonitor = ({ actor, key }: Address): void => {
    this.#actions.effect({ type: 'unmonitor', target: address(actor, key) })
  }

  readonly passivate = (): void => {
    this.#actions.effect({ type: 'passivate' })
  }

  readonly erase = (): void => {
    this.#actions.effect({ type: 'erase' })
  }
}

/** The largest event, including its trace context, and the largest argument of a timer, in bytes. */
export const MAX_EVENT_BYTES = 256 * 1024
export const MAX_TIMER_ARGUMENT_BYTES = 16 * 1024
/** The largest total size of the events that wait for a commit. */
export const MAX_EMITTED_BYTES = 64 * 1024 * 1024

/** Estimates the memory that a pending event uses, including the objects around it. */
export function eventSize(value: Uint8Array): number {
  return value.byteLength + 200
}
