import { setImmediate as nextTask, setTimeout as sleep } from 'node:timers/promises'
import { fromWireError, InvalidParametersError, type Logger, silentLogger, toWireError } from '../../common/index.ts'
import { type Behaviour, DEFAULT_IDLE_MS, type InstanceServices, type Kind, kindOf } from '../activation/index.ts'
import { type Address, address, formatAddress, parseAddress } from '../address.ts'
import type { SetStateOptions, StoredState } from '../administration.ts'
import { DOWN, type Handle, type MapCalls } from '../calls/index.ts'
import type { ActorType, CallTable, EventTable } from '../definition.ts'
import type { DevicePeer } from '../devices/view.ts'
import { decodePayload, isPayload } from '../payload.ts'
import { Runtime } from '../runtime.ts'
import type { MeshTasks } from '../tasks/client.ts'
import { encodeValue } from '../values.ts'
import { FakeClock } from './fake-clock.ts'
import { loneMesh, noStore } from './lone-mesh.ts'
import { UnfinishedWork, untracked } from './unfinished-work.ts'

/** More rounds of timers than this at one instant are taken for an endless loop. */
const MAX_ROUNDS_AT_ONCE = 10_000
/** A subscriber that has not followed its actor by then has left, or gets an error of its own. */
const RESUBSCRIBE_TIMEOUT_MS = 2000

export interface TestMeshOptions {
  /** The time at which the clock starts, as a date or in milliseconds since 1970. @default the current time */
  now?: Date | number
  /**
   * `always` passivates every actor with persistent state after each call and timer. With `idle`, an actor stays active until the clock
   * has passed its `idle` time. @default 'always'
   */
  passivate?: 'always' | 'idle'
  /** The devices that the node pretends to have. @default ['cpu'] */
  devices?: readonly ('cpu' | 'gpu')[]
  /** The node's labels. */
  labels?: Record<string, string>
}

/** A line that `mesh logs` would show. */
export interface TestLogLine {
  /** `name/key` */
  actor: string
  level: 'debug' | 'info' | 'warn' | 'error'
  text: string
}

/**
 * Runs actors in this process, without sockets or files. Values are copied and errors are converted as between two nodes.
 *
 * @throws InvalidParametersError if a type is a process actor, or an option is invalid
 */
export function testMesh(types: readonly ActorType<any>[], options: TestMeshOptions = {}): TestMesh {
  return new TestMesh(types, options)
}

/** The result of {@link testMesh}. Where a method takes an actor, pass its handle or its `name/key`. */
export class TestMesh {
  /** What the actors have logged, including exceptions and failed timers. */
  readonly logs: TestLogLine[] = []
  readonly #kinds = new Map<string, Kind>()
  readonly #idleMs = new Map<string, number>()
  readonly #clock: FakeClock
  readonly #runtime: Runtime
  readonly #unfinished: UnfinishedWork
  readonly #isEager: boolean
  readonly #timerTurns = new Set<Promise<unknown>>()
  /** When each actor last had a turn, by the fake clock. */
  readonly #lastUsed = new Map<string, number>()

  constructor(
    types: readonly ActorType<any>[],
    { now = Date.now(), passivate = 'always', devices = ['cpu'], labels = {} }: TestMeshOptions
  ) {
    if (!Number.isFinite(Number(now))) throw new InvalidParametersError(`now must be a Date or milliseconds since 1970, not ${now}`)
    if (passivate !== 'always' && passivate !== 'idle')
      throw new InvalidParametersError(`passivate must be 'always' or 'idle', not ${passivate}`)
    this.#define(types)
    this.#isEager = passivate === 'always'
    this.#clock = new FakeClock(Number(now))
    this.#unfinished = new UnfinishedWork()
    this.#runtime = new Runtime({
      mesh: loneMesh(devices, labels),
      logger: silentLogger,
      store: noStore,
      memory: Number.MAX_SAFE_INTEGER,
      timerClock: this.#clock,
      deployed: {
        kind: name => this.#kinds.get(name),
        types: () => [...this.#kinds.keys()],
        actorLogger: name => this.#logger(name),
        checkTarget: () => {},
        drain: async () => {},
        close: async () => {}
      }
    })
    this.#define([this.#runtime.taskActor])
    this.#runtime.startDeviceActors()
  }

  /** The time that the actors see, in milliseconds since 1970. */
  get now(): number {
    return this.#clock.now()
  }

  at<Calls extends CallTable, Events extends EventTable>(type: ActorType<Calls, Events>, key: string): Handle<Calls, Events> {
    if (!this.#kinds.has(type.name))
      throw new InvalidParametersError(`this test mesh has no actor named ${type.name}; pass it to testMesh()`)
    const handle = this.#runtime.at(type, key)
    const call = handle.call.bind(handle)
    handle.call = async (method, ...rest): Promise<any> => {
      checkString(rest[0], type.name, method)
      try {
        return await call(method, ...rest)
      } finally {
        // An actor that passivates itself begins to do so in the next task, and the next call must not overtake that.
        await nextTask()
        await this.#passivateIdle()
      }
    }
    return handle
  }

  /** Calls a method for each input, as a node's `map` does. */
  get map(): MapCalls {
    return this.#runtime.map
  }

  /** Starts calls without waiting, as a node's `tasks` does. */
  get tasks(): MeshTasks {
    return this.#runtime.tasks
  }

  /** Lists the running actors of a type with `placement: 'each-device'`. */
  async peers(type: { name: string }): Promise<DevicePeer[]> {
    return this.#runtime.peers(type)
  }

  /** Moves the clock forward by `ms`. It stops at each timer that becomes due, and waits for that timer's turn. */
  async advance(ms: number): Promise<void> {
    if (!(Number.isFinite(ms) && ms >= 0)) throw new InvalidParametersError(`advance() takes 0 or more milliseconds, not ${ms}`)
    const { activations } = this.#runtime
    const end = this.now + ms
    for (let rounds = 0; rounds < MAX_ROUNDS_AT_ONCE; rounds++) {
      await this.#settle()
      const due = Math.min(this.#clock.nextDue, activations.passivated.nextDue)
      if (due > this.now) rounds = 0
      this.#clock.moveTo(Math.min(due, end))
      await this.#passivateIdle()
      if (due > end) return
      await Promise.all(activations.passivated.due(this.now).map(name => this.#activate(name)))
      this.#clock.moveTo(this.now)
    }
    throw new InvalidParametersError(
      `timers have fired ${MAX_ROUNDS_AT_ONCE} times without a delay; give a repeating timer a delay above 0 ms`
    )
  }

  /** Ends the activation of one actor or of all, as a move does. Persistent state and timers stay, and `run` loops start again. */
  async passivate(actor?: Address | string): Promise<void> {
    const wanted = actor === undefined ? undefined : formatAddress(addressOf(actor))
    await this.#restart(name => wanted === undefined || name === wanted)
  }

  /** Adds types, or replaces the code of those with the same names, as `mesh deploy --now` does. */
  async deploy(types: readonly ActorType<any>[]): Promise<void> {
    this.#define(types)
    await this.#restart(name => types.some(type => type.name === parseAddress(name).actor))
  }

  /** Ends an activation without waiting for its turns, as `mesh kill` does. */
  async kill(actor: Address | string): Promise<void> {
    const resubscribed = this.#noteSubscribers()
    await this.#runtime.administration.kill(addressOf(actor))
    await resubscribed()
    await this.#settle()
  }

  /** Returns the stored state and timers, without defaults or migrations. */
  async getState(actor: Address | string): Promise<StoredState> {
    return await this.#runtime.administration.getState(addressOf(actor))
  }

  /** Replaces the stored state. With an earlier `version`, the next call runs the migrations. */
  async setState(actor: Address | string, state: unknown, options?: SetStateOptions): Promise<void> {
    const resubscribed = this.#noteSubscribers()
    await this.#runtime.administration.setState(addressOf(actor), state, options)
    await resubscribed()
  }

  async close(): Promise<void> {
    await this.#runtime.close()
    this.#clock.close()
    this.#unfinished.close()
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.close()
  }

  #define(types: readonly ActorType<any>[]): void {
    if (!Array.isArray(types)) throw new InvalidParametersError('a test mesh takes a list of actor types, such as [Counter]')
    for (const { name, definition } of types) {
      if (definition === undefined)
        throw new InvalidParametersError(`${name} cannot run in a test mesh; pass a stand-in, such as actor('${name}', { calls: { … } })`)
      const kind = kindOf(definition, false)
      this.#idleMs.set(name, definition.idle ?? DEFAULT_IDLE_MS)
      this.#kinds.set(name, {
        ...kind,
        // The runtime would measure idleness in real time.
        traits: { ...kind.traits, idle: Number.POSITIVE_INFINITY },
        behaviour: services => this.#observed(kind, services)
      })
    }
  }

  /** Runs an actor's code on the fake clock, and converts its errors as the network does. */
  #observed(kind: Kind, services: InstanceServices): Behaviour {
    const name = formatAddress(services.address)
    const isPersistent = kind.stateVersion !== undefined
    const tracked = this.#unfinished.track(name)
    const call: typeof services.callable.call = async (to, method, argument, options) => {
      checkString(argument, to.actor, method)
      return await services.callable.call(to, method, argument, options)
    }
    const callable = { ...services.callable, call: untracked(call) }
    const code = kind.behaviour({ ...services, callable, effect: untracked(services.effect) })
    const clock = this.#clock
    const remotely = async <T>(run: () => T): Promise<Awaited<T>> => {
      try {
        return await clock.run(run)
      } catch (error) {
        throw fromWireError(toWireError(error))
      } finally {
        this.#lastUsed.set(name, this.now)
      }
    }
    return {
      // The runtime recognizes a default such as `Date.now()` by loading the state at two times.
      open: stored => remotely(() => (isPersistent ? clock.runTicking(() => code.open(stored)) : code.open(stored))),
      turn: input => {
        const turn = remotely(() => {
          // A copy within one process would not apply the limit of a message to a string.
          const reply = input.reply === 'copy' ? 'bytes' : input.reply
          const result = tracked(() => code.turn({ ...input, reply }))
          return reply === input.reply ? result : Promise.resolve(result).then(copyOfResult)
        })
        if (input.timer !== undefined || input.method === DOWN) this.#timerTurns.add(turn)
        return turn.finally(() => this.#timerTurns.delete(turn))
      },
      patch: () => code.patch(),
      run: () => clock.run(() => code.run()),
      stop: () => clock.run(() => code.stop()),
      close: killed => clock.run(() => code.close(killed))
    }
  }

  /** Waits for the turns of timers and monitors, and for activations that are starting or ending. */
  async #settle(): Promise<void> {
    const { activations } = this.#runtime
    for (;;) {
      // An actor that passivates itself begins to do so in the next task.
      await nextTask()
      await nextTask()
      const starting = activations.list().flatMap(({ activation }) => (activation.active ? [] : activation.created))
      const ending = activations.ending().flatMap(name => (activations.get(name) === undefined ? activations.end(name) : []))
      const pending = [...this.#timerTurns, ...starting, ...ending]
      if (pending.length === 0) return await this.#passivateIdle()
      await Promise.allSettled(pending)
    }
  }

  async #passivateIdle(): Promise<void> {
    const { activations } = this.#runtime
    // Node.js reports the end of a timeout in a later task.
    if (activations.list().some(({ name }) => this.#unfinished.has(name))) await nextTask()
    const idle = activations.list().filter(({ name, activation, kind }) => {
      if (!activation.isIdle) return false
      if (this.#isEager && kind.stateVersion !== undefined && !this.#unfinished.has(name)) return true
      return this.now - (this.#lastUsed.get(name) ?? this.now) > (this.#idleMs.get(parseAddress(name).actor) ?? 0)
    })
    await Promise.all(idle.map(({ name }) => activations.end(name)))
  }

  async #restart(selects: (name: string) => boolean): Promise<void> {
    const { activations } = this.#runtime
    const resubscribed = this.#noteSubscribers()
    for (const { name } of activations.list().filter(({ name }) => selects(name))) {
      await activations.end(name)
      const kind = this.#kinds.get(parseAddress(name).actor)
      if (kind?.traits.runs === true && kind.definition.placement !== 'each-device') await this.#activate(name)
    }
    this.#runtime.startDeviceActors()
    await resubscribed()
  }

  /** Returns a function that waits until the present subscribers have followed their actors, so that a test misses no events. */
  #noteSubscribers(): () => Promise<void> {
    const { activations } = this.#runtime
    const counts = activations.list().map(({ name, activation }) => ({ name, count: activation.subscribers }))
    const isMissing = () => counts.some(({ name, count }) => (activations.get(name)?.subscribers ?? 0) < count)
    return async () => {
      const end = performance.now() + RESUBSCRIBE_TIMEOUT_MS
      while (isMissing() && performance.now() < end) await sleep(5)
    }
  }

  async #activate(name: string): Promise<void> {
    const { activations } = this.#runtime
    const target = parseAddress(name)
    await (activations.get(name) ?? activations.activate(target, this.#kinds.get(target.actor)!, 0, false)).created
  }

  #logger(actor: string): Logger {
    const writer = (level: TestLogLine['level']) => (message: string, fields?: Record<string, unknown>) => {
      this.logs.push({ actor, level, text: fields === undefined ? String(message) : `${message} ${JSON.stringify(fields)}` })
    }
    const logger: Logger = {
      debug: writer('debug'),
      info: writer('info'),
      warn: writer('warn'),
      error: writer('error'),
      child: () => logger
    }
    return logger
  }
}

/** Within one process, a string is passed on as it is. @throws TooLargeError if it would not fit into a message between nodes */
function checkString(argument: unknown, actor: string, method: string): void {
  if (typeof argument === 'string') encodeValue(argument, `argument of ${actor}.${method}`)
}

/** A method that returns a stream has no result. */
function copyOfResult(result: unknown): unknown {
  return isPayload(result) ? decodePayload(result, 'result') : result
}

function addressOf(actor: Address | string): Address {
  return typeof actor === 'string' ? parseAddress(actor) : address(actor.actor, actor.key)
}
