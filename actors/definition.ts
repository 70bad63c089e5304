import { InvalidParametersError, type Logger } from '../common/index.ts'
import type { RestartPolicy } from './activation/supervision-core.ts'
import { type Address, address } from './address.ts'
import type { CallTable, EventTable, Handle, HandleOptions } from './calls/handle.ts'
import type { MapCalls } from './calls/map-options.ts'
import type { DevicePeer, MeshNode, ViewOptions } from './devices/view.ts'
import type { StandardSchema, StateSpec } from './state/index.ts'
import type { Tasks } from './tasks/client.ts'

export type { CallTable, EventTable }

/** The resources that an actor requires. Placement considers only nodes that have them, and the chosen node leases them or refuses. */
export interface Needs {
  /** Devices for the activation's exclusive use. On Linux, no other node of the machine gets such an NVIDIA GPU either. */
  devices?: { kind: 'gpu' | 'cpu'; count?: number }
  /** Bytes of memory that the node reserves for the lifetime of the activation. */
  memory?: number
  /** Labels that the node must have. */
  labels?: Record<string, string>
}

/**
 * How to choose among the nodes that meet an actor's needs. `spread` distributes actors over all of them by address. `pack` puts as many
 * actors of this type on one node as fit. `near` prefers the node of another actor, given by its name (with the same key), by its address,
 * or by a function of the key. Deployed actors cannot use a function, because nodes that do not have their code must place them too.
 * With `each-device`, every node starts one actor on each of its free devices, and `peers()` lists their keys.
 */
export type Placement = 'spread' | 'pack' | 'each-device' | { near: string | Address | ((key: string) => Address) }

/**
 * A `soft` actor is unreplicated and may run twice during a network partition. A `fenced` actor has at most one activation that can
 * write, and it stops on the minority side of a partition.
 */
export type Identity = 'soft' | 'fenced'

/** The interface through which an actor's code uses the runtime, both inside and outside of turns. */
export interface ActorContext<S, E extends EventTable = EventTable> {
  /**
   * The actor's state, which may be changed in place or replaced. A turn's changes are committed together when the turn ends. A commit
   * removes the top-level fields that are `undefined`. It keeps the order of keys, except that `z.object` puts its declared fields first.
   */
  state: S
  readonly actor: string
  readonly key: string
  /** Writes the lines that `mesh logs` shows. */
  readonly logger: Logger
  /** The ownership term of a fenced actor, which increases with each new activation. It is 0 for a soft actor. */
  readonly epoch: number
  /** Ids of the devices that were leased for its `needs`, as the node's `status()` names them, such as `gpu:1`. */
  readonly devices: readonly string[]
  /** Returns a handle to any actor. Calls from a turn inherit that turn's deadline and call chain. */
  at<Calls extends CallTable, Events extends EventTable>(
    type: ActorType<Calls, Events>,
    key: string,
    options?: HandleOptions
  ): Handle<Calls, Events>
  /** Lists the live nodes and their devices, as this node knows them. */
  nodes(options?: ViewOptions): Promise<MeshNode[]>
  /** Yields the result of `nodes` now and whenever it changes. It ends when `signal` aborts, which defaults to the context's. */
  watchNodes(options?: ViewOptions): AsyncIterable<MeshNode[]>
  /** Lists the running actors of a type with `placement: 'each-device'`. Without `type`, it lists the others of this actor's type. */
  peers(type?: { name: string }, options?: ViewOptions): Promise<DevicePeer[]>
  /** Yields the result of `peers` now and whenever it changes. It ends when `signal` aborts, which defaults to the context's. */
  watchPeers(type?: { name: string }, options?: ViewOptions): AsyncIterable<DevicePeer[]>
  /** Calls a method once for each input, on all nodes, and yields the results in order. It ends when this context's `signal` aborts. */
  readonly map: MapCalls
  /** Starts calls that outlast this turn, and gets their results by id. */
  readonly tasks: Tasks
  /** Sends an event to subscribers, once the turn's changes are durable. */
  emit<K extends keyof E & string>(event: K, value: E[K]): void
  /**
   * Calls a method of this actor after a delay. The timer is stored with the state and fires at least once, even if the node fails in
   * the meantime. It replaces any timer of the same name, even an overdue one whose turn has not begun. Timers that are due at the same
   * time fire in the order in which they were set.
   *
   * @throws InvalidParametersError if the actor has no persistent state
   */
  schedule(name: string, timer: TimerSpec): void
  unschedule(name: string): void
  /** Has `down` called when the target ends for any reason other than passivation. */
  monitor(target: Address): void
  /** Makes the two actors monitor each other. When one crashes, the other is ended too. */
  link(target: Address): void
  unmonitor(target: Address): void
  /** Ends the activation after the current turn. The next call activates the actor again. */
  passivate(): void
  /**
   * Deletes the actor's persistent state and timers when this turn ends, so the next call finds a new actor. Nothing of it stays on disk,
   * except that the ownership record of a fenced actor outside a partition expires only after a week.
   */
  erase(): void
}

/** The context of a call's handler. */
export interface TurnContext<S, E extends EventTable = EventTable> extends ActorContext<S, E> {
  /** Peer id of the calling node, which is this node for a local call. */
  readonly from: string
  /** `name/key` of the calling actor, or undefined if the caller is not an actor. */
  readonly caller: string | undefined
  /** Aborted when the caller cancels or the deadline passes. */
  readonly signal: AbortSignal
}

export interface TimerSpec {
  /** Milliseconds from now. */
  after: number
  call: string
  argument?: unknown
}

/** A message in the inbox of a `run` loop. If the loop never handles it, its caller gets DeadlineError. */
export interface InboxMessage {
  readonly method: string
  readonly argument: unknown
  readonly from: string
  /** Runs the method's handler in its own turn, and sends the result or the error to the caller. */
  handle(): Promise<void>
}

/** The context of a `run` loop. */
export interface RunContext<S, E extends EventTable = EventTable> extends ActorContext<S, E> {
  /** Incoming messages, until the activation ends. The loop may take 1,024 before it handles one. Their turns still do not interleave. */
  readonly inbox: AsyncIterable<InboxMessage>
  /** Aborted when the activation starts to end. The runtime then waits a few seconds for the loop to return. */
  readonly signal: AbortSignal
}

/** The context of `create`. */
export interface ActivationContext {
  key: string
  /** Ids of the devices that were leased for the activation. */
  devices: readonly string[]
  logger: Logger
  /** Aborted when the activation ends. */
  signal: AbortSignal
}

/** The notification that a monitored actor has ended. */
export interface Down extends Address {
  reason: string
  /** Whether the actors were linked, in which case this actor ends after `down` returns. */
  linked: boolean
}

/** The handler of a method. `call(schema, handler)` creates one that validates its argument. */
export type CallHandler<S, E extends EventTable> = ((context: TurnContext<S, E>, argument: any, input: AsyncIterable<any>) => any) & {
  schema?: StandardSchema<any, any>
}
export type CallHandlers<S, E extends EventTable> = { [method: string]: CallHandler<S, E> }
export type EventSchemas = { [event: string]: StandardSchema<any, any> }

export interface Definition<S, H extends CallHandlers<S, EventsOf<E>>, E extends EventSchemas> {
  needs?: Needs
  /** @default 'spread' */
  placement?: Placement
  /** @default 'fenced' with persistent state, unless it runs on each device; otherwise 'soft' */
  identity?: Identity
  /** The persistent state: either its schema, or a schema with a version, migrations and an initial value. */
  state?: StateSpec<S>
  /** The number of nodes that store the state of a fenced actor. A majority of them must be alive. @default 3 */
  replicas?: number
  /** Creates transient state for each activation. Use it instead of `state`. */
  create?(context: ActivationContext): S | Promise<S>
  /** Releases the resources that `create` acquired. */
  destroy?(state: S): void | Promise<void>
  /** The handlers by method name. Unless the actor is reentrant, each turn finishes before the next one starts. */
  calls: H
  /** The methods that only timers and actors may call. Programs, HTTP clients and `mesh call` get AdmissionError. */
  private?: readonly string[]
  /**
   * The methods that never change the state. A large state is not searched for changes after their turns.
   *
   * Such a method fails with `ActorError` if it changes the state. That check is skipped if the actor is `reentrant`, or if its state has
   * more than 64 KiB or 1,000 top-level fields. The change then becomes part of the next turn that writes.
   */
  readonly?: readonly string[]
  /** The events that callers can subscribe to, each with a schema from any validator or from `event<T>()`. */
  events?: E
  /** The actor's own loop over its inbox. The activation ends when the loop returns, and crashes when it throws. */
  run?(context: RunContext<S, EventsOf<E>>): Promise<void>
  /** Called when a monitored actor has ended. */
  down?(context: TurnContext<S, EventsOf<E>>, down: Down): void | Promise<void>
  /** How to restart an activation that crashes in `run`, in `create` or in its process. */
  restart?: Partial<RestartPolicy>
  /**
   * Milliseconds without a call after which the actor is passivated. A node with more than 2,000 idle fenced actors passivates the least
   * recently called ones sooner. It then also sets V8's `--heap-growing-percent=50`, unless Node.js was started with that flag.
   *
   * @default 300000
   */
  idle?: number
  /** Lets turns interleave at each `await`, so that a call chain can return to the actor during a turn. @default false */
  reentrant?: boolean
  /** The most messages that may wait in the mailbox. @default 1024 */
  mailbox?: number
}

export type AnyDefinition = Definition<any, any, any>

export interface ProcessDefinition {
  /** The module that calls `serve()`. Each key runs it in a separate process. */
  process: URL
  restart?: Partial<RestartPolicy>
  /** If false, only callers on the same node may call the actor. @default true */
  remote?: boolean
}

/** A type of actor. The type parameters exist only for inference. */
export interface ActorType<Calls extends CallTable, Events extends EventTable = any> {
  readonly name: string
  readonly definition?: AnyDefinition
  readonly process?: ProcessDefinition
  /** Phantom members that carry the types of calls and events. They have no value at run time. */
  readonly calls?: Calls
  readonly events?: Events
}

/** The call signatures of a set of handlers, without the context parameter. */
export type CallsOf<H> = {
  [M in keyof H]: H[M] extends (context: any, ...rest: infer R) => infer T ? (...rest: R) => Answer<T> : never
}
type Answer<T> = [T] extends [never] ? never : T extends AsyncIterable<any> ? T : Awaited<T>
/** The handlers for a separately declared call table, as in `actor<State, Handlers<State, Calls>>(…)`. */
export type Handlers<S, Calls extends CallTable> = {
  [M in keyof Calls]: (
    context: TurnContext<S>,
    ...rest: Parameters<Calls[M]>
  ) => ReturnType<Calls[M]> | Promise<Awaited<ReturnType<Calls[M]>>>
}
/** The type of each event's value. */
export type EventsOf<E> = { [K in keyof E]: E[K] extends StandardSchema<any, infer T> ? T : never }

/**
 * Defines a type of actor. The types of its calls and events are inferred from the definition.
 *
 * @throws InvalidParametersError unless `name` consists of lower-case letters, digits and dashes, or if `private` or `readonly` names no method
 */
export function actor<S, H extends CallHandlers<S, EventsOf<E>>, E extends EventSchemas = Record<never, never>>(
  name: string,
  definition: Definition<S, H, E>
): ActorType<CallsOf<H>, EventsOf<E>> {
  address(name, 'x')
  for (const list of ['private', 'readonly'] as const) {
    const unknown = definition[list]?.find(method => !Object.hasOwn(definition.calls, method))
    if (unknown === undefined) continue
    const methods = Object.keys(definition.calls).join(', ')
    throw new InvalidParametersError(
      `${name} declares the unknown method ${JSON.stringify(unknown)} as ${list}; its methods are: ${methods}`
    )
  }
  if (definition.placement === 'each-device') checkPerDevice(name, definition)
  if (definition.state !== undefined && definition.create !== undefined) {
    const advice =
      'give a new actor its first state with state: { schema, initial }, and keep connections and caches in an actor without state'
    process.emitWarning(`${name} has persistent state, so its create() is never called; ${advice}`)
  }
  return { name, definition }
}

function checkPerDevice(name: string, { identity, replicas, needs }: AnyDefinition): void {
  if (identity === 'fenced' || replicas !== undefined) {
    throw new InvalidParametersError(
      `${name} runs on each device and ends with its node, so it cannot be fenced or have replicas; keep lasting state in another actor`
    )
  }
  if ((needs?.devices?.count ?? 1) !== 1)
    throw new InvalidParametersError(`${name} runs on each device, so each of its actors has one; remove needs.devices.count`)
}

/** Creates a handler whose argument is validated by `schema`. An invalid argument is rejected with InvalidParametersError. */
export function call<S, E extends EventTable, A, R>(
  schema: StandardSchema<any, A>,
  handler: (context: TurnContext<S, E>, argument: A, input: AsyncIterable<any>) => R
): (context: TurnContext<S, E>, argument: A, input: AsyncIterable<any>) => R {
  // The handler is wrapped because several methods may share it, each with its own schema.
  return Object.assign((...turn: Parameters<typeof handler>) => handler(...turn), { schema })
}

/** Declares the type of an event without validating its values. */
export function event<T>(): StandardSchema<T, T> {
  return { '~standard': { version: 1, vendor: 'gradmesh', validate: value => ({ value: value as T }) } }
}

/** Defines a type of actor whose instances each run in their own supervised process. The process's module implements the methods. */
export function processActor<Calls extends CallTable>(name: string, definition: ProcessDefinition): ActorType<Calls> {
  address(name, 'x')
  return { name, process: definition }
}

/** Resolves a module relative to `base` (an `import.meta.url`), with `.ts` in the source tree and `.js` in the built package. */
export function moduleUrl(base: string, path: string): URL {
  return new URL(path + (base.endsWith('.ts') ? '.ts' : '.js'), base)
}

export function identityOf(definition: AnyDefinition): Identity {
  return definition.identity ?? (definition.state === undefined || definition.placement === 'each-device' ? 'soft' : 'fenced')
}
