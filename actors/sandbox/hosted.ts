import { performance } from 'node:perf_hooks'
import process from 'node:process'
import { inspect } from 'node:util'
import { InvalidParametersError, type Logger, NotFoundError, toWireError } from '../../common/index.ts'
import type { Peer } from '../../system/ipc/index.ts'
import { type Effect, Instance, noInput } from '../activation/index.ts'
import { formatAddress } from '../address.ts'
import {
  type Callable,
  type CallOptions,
  type CallTarget,
  currentTurn,
  DEFAULT_DEADLINE,
  MAX_DEADLINE_MS,
  outgoingTrace
} from '../calls/index.ts'
import { type ActorType, type AnyDefinition, identityOf, type Placement } from '../definition.ts'
import { decodePayload, encodePayload, isPayload } from '../payload.ts'
import { decodeState, encodePatch, TimerNames, versioned } from '../state/index.ts'
import type { CallRequest, Described, GiveRequest, LoadReply, LogRequest, Traits, TurnReply } from './checks.ts'
import { Offers, readOffer } from './iterables.ts'
import type { EffectRequest, OpenRequest, SandboxNode, TurnRequest } from './messages.ts'

/** `offer` is the id under which the call's input is offered to the node. */
type AskOptions = CallOptions & { offer?: number }

/** Runs the actors of one bundle inside the sandbox process. */
export class Hosted {
  readonly #types: Map<string, ActorType<any>>
  readonly #peer: Peer<SandboxNode>
  readonly #instances = new Map<number, Instance>()
  readonly #timerNames = new WeakMap<Instance, TimerNames>()
  readonly #byName = new Map<string, number>()
  readonly #explain: (error: unknown) => void
  readonly #turns = new Map<number, AbortController>()
  readonly #offers = new Offers()
  readonly #baseBytes = process.memoryUsage.rss()

  /** @param exported - the exports of the bundle's module @throws InvalidParametersError if it exports no actor */
  constructor(exported: Record<string, unknown>, peer: Peer<SandboxNode>, explain: (error: unknown) => void = () => {}) {
    this.#explain = explain
    this.#peer = peer
    this.#types = new Map(Object.values(exported).flatMap(value => (isActor(value) ? [[value.name, value]] : [])))
    if (this.#types.size === 0)
      throw new InvalidParametersError('the module exports no actor; add one, such as export const Counter = actor(…)')
  }

  /** Handles a request from the node. */
  async serve(method: string, argument: any): Promise<unknown> {
    switch (method) {
      case 'ping':
        return null
      case 'collect':
        return globalThis.gc?.()
      case 'load':
        return loadOf(this.#baseBytes)
      case 'describe':
        return [...this.#types.values()].map(describe)
      case 'open':
        return await this.#open(argument)
      case 'turn':
        return await this.#turn(argument)
      case 'cancel':
        return this.#turns.get(argument)?.abort()
      case 'run':
        return await this.#instance(argument).run()
      case 'stop':
        await this.#instance(argument).stop()
        return this.#effect(argument, { type: 'changed' })
      case 'kill':
      case 'close': {
        const instance = this.#instances.get(argument)
        this.#instances.delete(argument)
        this.#offers.close(argument)
        for (const [name, id] of this.#byName) if (id === argument) this.#byName.delete(name)
        return await instance?.close(method === 'kill')
      }
      case 'next':
        return await this.#offers.next(argument)
      case 'end':
        return await this.#offers.end(argument)
      default:
        throw new NotFoundError(`unknown sandbox request ${method}`)
    }
  }

  /** Sends a log line to the node. By default, the line belongs to the activation whose turn is running, if there is one. */
  log(level: LogRequest['level'], text: string, id = this.#byName.get(currentTurn()?.actor ?? '')): void {
    // If the line cannot be delivered, there is nowhere to report that.
    this.#ask('log', { id, level, text: text.slice(0, 2000) } satisfies LogRequest).catch(() => {})
  }

  async #open({ id, defined, address, epoch, devices, kept, timers }: OpenRequest): Promise<string[]> {
    const definition = this.#types.get(defined)?.definition
    if (definition === undefined) throw new NotFoundError(`the bundle defines no actor named ${defined}`)
    const timerNames = new TimerNames(timers)
    const instance: Instance = new Instance(definition, {
      address,
      epoch: () => epoch,
      devices,
      logger: this.#logger(id),
      callable: this.#callable(id),
      effect: effect => {
        if (effect.type === 'timers') timerNames.change(effect.changes)
        this.#effect(id, effect)
      },
      explain: this.#explain
    })
    this.#timerNames.set(instance, timerNames)
    // Register the instance first, so that a close request that arrives while it opens can find it.
    this.#instances.set(id, instance)
    try {
      const unknownPaths = await instance.open(kept === undefined ? undefined : decodeState(kept))
      // Throws if the instance was closed in the meantime.
      this.#instance(id)
      this.#byName.set(formatAddress(address), id)
      return unknownPaths
    } catch (error) {
      this.#instances.delete(id)
      // The error from opening is the one to report.
      await instance.close().catch(() => {})
      throw error
    }
  }

  async #turn(request: TurnRequest): Promise<TurnReply> {
    const { id, turn, method, argument, from, caller, chain, executionMs, trace, input, streams, timer } = request
    const deadline = performance.now() + request.deadline
    const begin = (): number => {
      this.#peer.notify('began', { id, turn })
      return Math.min(deadline, performance.now() + executionMs!)
    }
    const instance = this.#instance(id)
    const reply: TurnReply = {}
    const controller = new AbortController()
    this.#turns.set(turn, controller)
    if (timer !== undefined) this.#timerNames.get(instance)!.began(timer.name)
    try {
      const value = await instance.turn({
        method,
        argument: decodePayload(argument, `argument of ${method}`),
        from,
        caller,
        chain,
        trace,
        deadline,
        execution: executionMs === undefined ? undefined : { ms: executionMs, begin },
        signal: () => controller.signal,
        input: input === undefined ? noInput : readOffer(what => this.#ask(what, input)),
        reply: 'bytes',
        timer,
        give: streams ? item => this.#give({ id, turn, item }) : undefined
      })
      if (isPayload(value)) reply.value = value
    } catch (error) {
      reply.error = toWireError(error)
    } finally {
      this.#turns.delete(turn)
      if (timer !== undefined) this.#timerNames.get(instance)!.ended(timer.name, reply.error !== undefined)
    }
    // Send changes even after an error, because those of a reentrant actor are not rolled back.
    this.#effect(id, { type: 'changed' })
    return reply
  }

  #give(request: GiveRequest): Promise<boolean> {
    this.#effect(request.id, { type: 'changed' })
    return this.#ask('give', request)
  }

  /** Sends an effect to the node. A patch is sent as soon as it is computed, so that patches arrive in order. */
  #effect(id: number, effect: Effect): void {
    const patch = effect.type === 'changed' || effect.type === 'keep' ? this.#patch(id) : undefined
    if (effect.type === 'changed' && patch === undefined) return
    this.#peer.notify('effect', { id, effect, patch } satisfies EffectRequest)
  }

  /** Encodes the state changes since the previous patch. */
  #patch(id: number): Uint8Array | undefined {
    const patch = this.#instances.get(id)?.patch()
    return patch === undefined ? undefined : encodePatch(patch)
  }

  #callable(id: number): Callable {
    const ask = (what: 'call' | 'stream' | 'subscribe', to: CallTarget, method: string, argument: unknown, options: AskOptions) => {
      const scope = currentTurn()
      const wanted = options.deadline ?? (what === 'call' ? DEFAULT_DEADLINE : MAX_DEADLINE_MS)
      const turnDeadline = Math.min(MAX_DEADLINE_MS, (scope?.deadline ?? Number.POSITIVE_INFINITY) - performance.now())
      const request: CallRequest = {
        id,
        to,
        method,
        argument: encodePayload(argument, `argument of ${to.actor}.${method}`),
        idempotent: options.idempotent ?? false,
        input: options.offer,
        deadline: Math.min(wanted, turnDeadline),
        turnDeadline,
        chain: scope?.chain,
        trace: options.trace ?? outgoingTrace(scope?.trace)
      }
      return this.#ask(what, request, options.signal)
    }
    const open = async (request: Promise<unknown>, signal: AbortSignal | undefined) => {
      const stream = await request
      return readOffer(what => this.#ask(what, stream, what === 'next' ? signal : undefined))
    }
    const offers = this.#offers
    return {
      async call(to, method, argument, options = {}) {
        const offer = options.input === undefined ? undefined : offers.add(options.input, id)
        try {
          return decodePayload(await ask('call', to, method, argument, { ...options, offer }), `result of ${to.actor}.${method}`)
        } finally {
          if (offer !== undefined) offers.withdraw(offer)
        }
      },
      async *stream(to, method, argument, options = {}) {
        const offer = options.input === undefined ? undefined : offers.add(options.input, id)
        try {
          yield* await open(ask('stream', to, method, argument, { ...options, offer }), options.signal)
        } finally {
          if (offer !== undefined) offers.withdraw(offer)
        }
      },
      subscribe: (to, event, { signal } = {}) => open(ask('subscribe', to, event, null, { signal }), signal)
    }
  }

  #logger(id: number): Logger {
    const writer = (level: LogRequest['level']) => (message: string, fields?: Record<string, unknown>) => {
      // Untyped code may pass an error as the message.
      this.#explain(message)
      const summary = typeof message === 'string' ? message : inspect(message)
      this.log(
        level,
        fields === undefined ? summary : `${summary} ${fields instanceof Error ? inspect(fields) : JSON.stringify(fields)}`,
        id
      )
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

  #instance(id: number): Instance {
    const instance = this.#instances.get(id)
    if (instance === undefined) throw new NotFoundError('that activation has ended')
    return instance
  }

  /** Requests to the node have no deadline here, because the node applies its own. */
  #ask(what: keyof SandboxNode['calls'], argument: unknown, signal?: AbortSignal): Promise<any> {
    return this.#peer.call(what, argument, { signal, subject: `the call of ${what}` })
  }
}

/** The event loop counts as busy while it waits for a core, unlike the CPU time. That in turn includes the work of other threads. */
function loadOf(baseBytes: number): LoadReply {
  const { user, system } = process.cpuUsage()
  const { active, idle } = performance.eventLoopUtilization()
  return { baseBytes, bytes: process.memoryUsage.rss(), loopMs: active, cpuMs: (user + system) / 1000, elapsedMs: active + idle }
}

function isActor(value: unknown): value is ActorType<any> {
  const type = value as ActorType<any> | null
  return typeof type === 'object' && typeof type?.name === 'string' && typeof type.definition?.calls === 'object'
}

/** @throws InvalidParametersError if the placement is a function, which cannot be sent to other nodes */
function serializablePlacement(name: string, placement: Placement | undefined): Traits['placement'] {
  if (typeof placement !== 'object') return placement
  const { near } = placement
  if (typeof near !== 'function') return { near }
  throw new InvalidParametersError(
    `${name} cannot be deployed because its placement.near is a function; use an actor's name or address, such as { near: 'room' }`
  )
}

/** @throws InvalidParametersError if the definition cannot be described to other nodes */
function describe({ name, definition }: ActorType<any>): Described {
  const { calls, needs, placement, replicas, restart, mailbox, reentrant, idle, state, run, down, events } = definition as AnyDefinition
  const placed = serializablePlacement(name, placement)
  return {
    defined: name,
    traits: {
      methods: Object.keys(calls),
      fenced: identityOf(definition as AnyDefinition) === 'fenced',
      runs: run !== undefined,
      hasDown: down !== undefined,
      ...(events === undefined ? {} : { events: Object.keys(events) }),
      ...(needs === undefined ? {} : { needs }),
      ...(placed === undefined ? {} : { placement: placed }),
      ...(replicas === undefined ? {} : { replicas }),
      ...(restart === undefined ? {} : { restart }),
      ...(mailbox === undefined ? {} : { mailbox }),
      ...(reentrant === undefined ? {} : { reentrant }),
      ...(idle === undefined ? {} : { idle }),
      ...(state === undefined ? {} : { state: versioned(state).version })
    }
  }
}
