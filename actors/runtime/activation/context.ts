import { InvalidParametersError, type Logger } from '../../../common/index.ts'
import { type Address, address } from '../address.ts'
import { type Callable, createHandle, currentTurn, type Emitted, type Handle, type HandleOptions, outgoingTrace } from '../calls/index.ts'
import type { ActorType, CallTable, EventSchemas, EventTable, TimerSpec, TurnContext } from '../definition.ts'
import type { TimerChange } from '../state/index.ts'
import { encodeValue } from '../values.ts'
import type { TurnInput } from './instance.ts'

/** What the code of an actor asks its activation for, besides calls. */
export type Effect =
  | { type: 'emit'; event: string; value: Uint8Array }
  | { type: 'timers'; changes: TimerChange[] }
  | { type: 'monitor'; target: Address; linked: boolean }
  | { type: 'unmonitor'; target: Address }
  | { type: 'passivate' }
  | { type: 'erase' }
  /** The loop takes one more message. */
  | { type: 'next' }
  /** What was changed until now is told, and kept with what comes next. */
  | { type: 'changed' }
  /** What was changed, emitted and set outside of turns is to be kept and told. */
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
  /** Whether the state, and timers with it, outlive the activation. */
  keeps: boolean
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

  readonly at = <Calls extends CallTable, Events extends EventTable>(
    type: ActorType<Calls, Events>,
    key: string,
    options?: HandleOptions
  ): Handle<Calls, Events> => {
    return createHandle(this.#actions.callable, type, key, options)
  }

  readonly emit = (event: string, value: unknown): void => {
    if (!Object.hasOwn(this.#actions.events, event)) {
      throw new InvalidParametersError(`${this.actor} defines no event ${JSON.stringify(event)}`)
    }
    const checked = this.#actions.events[event]!['~standard'].validate(value)
    if (checked instanceof Promise) throw new InvalidParametersError(`the schema of event ${event} is asynchronous: use one that is not`)
    if (checked.issues !== undefined) throw new InvalidParametersError(`event ${event} of ${this.actor}: ${checked.issues[0]?.message}`)
    const trace = outgoingTrace(currentTurn()?.trace)
    const emitted: Emitted = { value: checked.value, ...(trace && { trace }) }
    this.#actions.effect({ type: 'emit', event, value: encodeValue(emitted, `event ${event}`, MAX_EVENT) })
  }

  readonly schedule = (name: string, { after, call, argument }: TimerSpec): void => {
    if (!this.#actions.keeps) throw new InvalidParametersError(`${this.actor} keeps no state, and timers are kept with it: define one`)
    if (name === '' || name.length > MAX_NAME || !(Number.isFinite(after) && after >= 0)) {
      throw new InvalidParametersError(`timer ${JSON.stringify(name.slice(0, MAX_NAME))}: give a short name and milliseconds from now`)
    }
    const { calls } = this.#actions
    if (typeof call !== 'string' || !Object.hasOwn(calls, call)) {
      const methods = Object.keys(calls).join(', ').slice(0, 400)
      throw new InvalidParametersError(
        `timer ${name} calls ${JSON.stringify(String(call).slice(0, 80))}, which is not a method of ${this.actor}; use one of: ${methods}`
      )
    }
    const encoded = encodeValue(argument, `argument of timer ${name}`, MAX_TIMER)
    this.#actions.effect({ type: 'timers', changes: [{ name, timer: { due: Date.now() + after, method: call, argument: encoded } }] })
  }

  readonly unschedule = (name: string): void => {
    // No timer is called so.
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

/** Largest event with its trace context, and largest argument of a timer, bytes. */
export const MAX_EVENT = 256 * 1024
export const MAX_TIMER = 16 * 1024
