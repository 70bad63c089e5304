import { setTimeout as sleep } from 'node:timers/promises'
import { type Behaviour, type InstanceServices, type Kind, kindOf, type MeasuredProcess } from '../../../actors/activation/index.ts'
import { Router } from '../../../actors/calls/router.ts'
import type { ActorType, Runtime, RuntimeInit } from '../../../actors/index.ts'
import { parseWorkerKey, processOf } from '../../../actors/map/keys.ts'
import { AbortedError, CrashedError, DeadlineError, OutcomeUnknownError, type Rng, UnreachableError } from '../../../common/index.ts'
import { Meshes } from '../../actors/meshes.ts'

export interface ClusterOptions {
  /** A broken variant, which runs all actors of a node in one process. */
  neverIsolates?: boolean
  /** A broken variant, in which a running map follows each deployment. */
  followsDeployments?: boolean
  /** A broken variant, which reports a request that was cut off as not sent. */
  deniesDelivery?: boolean
  /** A broken variant, whose nodes count the wait for a worker toward a deadline. */
  countsWaits?: boolean
  /** A broken variant, which does not measure its processes. */
  ignoresMemory?: boolean
  /** A broken variant, in which a handler's map belongs to its node instead of its turn. */
  detachesMaps?: boolean
}

/** Returns the types of a deployed version. @param exit - ends the process of an actor on this node, as its memory limit would */
export type Code = (node: string, version: string, exit: (actor: string, key: string) => void) => ActorType<any>[]

/** Each node has this many cores, devices and processes for a type. */
const CORES = 2
const MAX_LATENCY_MS = 20
const MAX_START_MS = 300
/** The memory of an empty process, of each worker, and the limit. */
const BYTES = { base: 60, worker: 30, limit: 256 }

/** Real runtimes, whose links and sandbox processes are simulated. It needs virtual time. */
export class Cluster {
  /** The version that is deployed. */
  version = '1'
  /** The first process that has had more workers than its memory holds. */
  overfull: string | undefined
  readonly #names: string[]
  readonly #code: Code
  readonly #random: Rng
  readonly #options: ClusterOptions
  readonly #cleanUps: (() => unknown)[] = []
  /** How to end each activation of each process, by node and then by process. */
  readonly #processes = new Map<string, Map<string, Set<() => void>>>()
  readonly #measuredProcesses = new WeakMap<object, MeasuredProcess>()
  /** When the last message on each link arrives. */
  readonly #arrivals = new Map<string, number>()
  /** A node that has stopped answering. The promise resolves when the others notice that. */
  #silent: { node: string; noticed: Promise<unknown> } | undefined
  #meshes!: Meshes

  constructor(names: string[], code: Code, random: Rng, options: ClusterOptions) {
    this.#names = names
    this.#code = code
    this.#random = random
    this.#options = options
  }

  async start(): Promise<void> {
    const devices = Array.from({ length: CORES }, (_, i) => ({ id: `cpu:${i}`, kind: 'cpu' as const, name: '', providers: ['cpu'] }))
    const owner = { teardown: (cleanUp: () => unknown) => void this.#cleanUps.push(cleanUp) }
    this.#meshes = await Meshes.of(owner, this.#names, node => ({ devices, deployed: this.#deployedOn(node) }))
    for (const node of this.#names) this.#connect(node)
    if (this.#options.countsWaits) this.#countWaits()
  }

  #countWaits(): void {
    const { call } = Router.prototype
    Router.prototype.call = function ({ execution, ...to }, method, argument, options) {
      return call.call(this, to, method, argument, { ...options, ...(execution && { deadline: execution.ms }) })
    }
    this.#cleanUps.push(() => Object.assign(Router.prototype, { call }))
  }

  runtime(node: string): Runtime {
    return this.#meshes.node(node).runtime
  }

  /** Cuts a node's link or its power. The others notice that after `silentMs`, and the node is back `downMs` later. */
  async cut(node: string, what: 'link' | 'power', silentMs: number, downMs: number): Promise<void> {
    const others = this.#names.filter(other => other !== node)
    const noticed = Promise.withResolvers<void>()
    this.#silent = { node, noticed: noticed.promise }
    this.#meshes.cut([node], others, false)
    if (what === 'power') this.#exitAll(node)
    await sleep(silentMs)
    this.#meshes.heal()
    this.#meshes.cut([node], others)
    if (what === 'power') this.#meshes.kill(node)
    noticed.resolve()
    await sleep(downMs)
    this.#meshes.heal()
    if (what === 'link') return
    await this.#meshes.restart(node, { deployed: this.#deployedOn(node) })
    this.#connect(node)
  }

  async close(): Promise<void> {
    for (const node of this.#names) this.#exitAll(node)
    for (const cleanUp of this.#cleanUps) await cleanUp()
  }

  #exitAll(node: string): void {
    for (const members of this.#processes.get(node)!.values()) for (const end of [...members]) end()
  }

  /** Gives a node's requests the delays, the deadlines and the silences of a real connection. */
  #connect(node: string): void {
    const { mesh } = this.#meshes.node(node)
    const { request } = mesh
    const exchange: typeof request = async (to, ...rest) => {
      await this.#travel(node, to)
      try {
        return await request(to, ...rest)
      } catch (error) {
        throw this.#options.deniesDelivery && error instanceof OutcomeUnknownError ? new UnreachableError(error.message) : error
      } finally {
        await this.#travel(to, node)
      }
    }
    mesh.request = (to, protocol, bytes, options = {}) =>
      new Promise((resolve, reject) => {
        const timer = setTimeout(() => reject(new DeadlineError(`${to} did not answer in time`)), options.deadline ?? 30_000)
        options.signal?.addEventListener('abort', () => reject(new AbortedError('the request was cancelled')))
        void exchange(to, protocol, bytes, options)
          .then(resolve, reject)
          .then(() => clearTimeout(timer))
      })
  }

  async #travel(from: string, to: string): Promise<void> {
    const link = `${from} ${to}`
    this.#arrivals.set(link, Math.max(this.#arrivals.get(link) ?? 0, performance.now() + 1 + this.#random.int(MAX_LATENCY_MS)))
    await sleep(this.#arrivals.get(link)! - performance.now())
    if (this.#silent?.node === from || this.#silent?.node === to) await this.#silent.noticed
  }

  #deployedOn(node: string): NonNullable<RuntimeInit['deployed']> {
    const processes = new Map<string, Set<() => void>>()
    this.#processes.set(node, processes)
    const kinds = new Map<string, Kind>()
    const membersOf = (actor: string, version: string, key: string) => {
      const { definition } = kinds.get(`${actor} ${version}`)!
      const process = this.#options.neverIsolates ? undefined : processOf(definition, key, CORES)
      const name = process === undefined ? version : `${version} ${actor} ${process}`
      return processes.get(name) ?? processes.set(name, new Set()).get(name)!
    }
    const load = (version: string) => {
      const exit = (actor: string, key: string) => {
        for (const end of [...membersOf(actor, version, key)]) end()
      }
      for (const { name, definition } of this.#code(node, version, exit)) {
        const kind = kindOf(definition!, false)
        const behaviour = (services: InstanceServices) => this.#inProcess(kind, services, membersOf(name, version, services.address.key))
        const measured = this.#options.ignoresMemory ? undefined : (key: string) => this.#measured(membersOf(name, version, key))
        kinds.set(`${name} ${version}`, {
          ...kind,
          version,
          processes: () => ({ shared: CORES, isolated: CORES }),
          processOf: measured,
          behaviour
        })
      }
    }
    return {
      kind: (name, version = this.version) => {
        if (![...kinds.values()].some(kind => kind.version === version)) load(version)
        return kinds.get(`${name} ${version}`)
      },
      versionForMap: async (_, begunWith) => (this.#options.followsDeployments ? this.version : (begunWith ?? this.version)),
      checkTarget: () => {},
      drain: async () => {},
      close: async () => {}
    }
  }

  /** The handlers only wait, so memory alone limits the workers. */
  #measured(members: Set<() => void>): MeasuredProcess {
    const measure = async () => {
      await sleep(1)
      const memory = { baseBytes: BYTES.base, peakBytes: BYTES.base + members.size * BYTES.worker, limitBytes: BYTES.limit }
      return { ...memory, workers: members.size, loopMs: 0, cpuMs: 0, elapsedMs: performance.now() }
    }
    if (!this.#measuredProcesses.has(members)) this.#measuredProcesses.set(members, { measure })
    return this.#measuredProcesses.get(members)!
  }

  /** Makes an activation start slowly and end with its process, as one in a sandbox does. */
  #inProcess(kind: Kind, services: InstanceServices, members: Set<() => void>): Behaviour {
    const code = kind.behaviour(services)
    const turns = new Set<(error: Error) => void>()
    const end = () => {
      members.delete(end)
      const error = turns.size > 0 ? new CrashedError('the process has ended') : new UnreachableError('the process has ended')
      services.effect({ type: 'lost', error })
      for (const reject of turns) reject(error)
    }
    return {
      open: async kept => {
        await sleep(this.#random.int(MAX_START_MS))
        members.add(end)
        const isWorker = parseWorkerKey(services.address.key) !== undefined && !this.#options.neverIsolates
        if (isWorker && BYTES.base + members.size * BYTES.worker > BYTES.limit) this.overfull ??= `that of ${services.address.key}`
        return await code.open(kept)
      },
      turn: async input => {
        const ended = Promise.withResolvers<never>()
        turns.add(ended.reject)
        try {
          return await Promise.race([code.turn(input), ended.promise])
        } finally {
          turns.delete(ended.reject)
        }
      },
      patch: () => code.patch(),
      run: () => code.run(),
      stop: () => code.stop(),
      close: killed => code.close(!members.delete(end) || killed)
    }
  }
}
