import type { Duplex } from 'node:stream'
import pLimit from 'p-limit'
import { InvalidParametersError, type Logger, OverloadedError } from '../../common/index.ts'
import type { Mesh } from '../../mesh/index.ts'
import type { Kind } from '../activation/index.ts'
import { formatAddress } from '../address.ts'
import { Elsewhere, Moved } from '../calls/index.ts'
import { coresOf } from '../map/placement.ts'
import type { Runtime } from '../runtime.ts'
import type { RuntimeMesh } from '../runtime-types.ts'
import type { Traits } from '../sandbox/index.ts'
import { type BehaviourHost, type DeployedCode, PythonBehaviour } from './behaviour.ts'
import { Callers } from './callers.ts'
import { Frames } from './frames.ts'
import { hostsOf, obstacleTo } from './hosts.ts'
import { type Owner, Pool } from './pool.ts'
import type { Launch } from './process.ts'
import { Programs, shortHash } from './programs.ts'
import { Session } from './session.ts'
import { featuresFor, type PythonTraits } from './traits.ts'

/** Asks whether a node has an actor. The request is its address, and the reply a byte that is 1 if so. */
const RESIDENT_PROTOCOL = '/gradmesh/python-resident/1.0.0'
const RESIDENT_TIMEOUT_MS = 3000
/** The most keys of one class that are active on a node, unless it has more cores. Each has a process. */
const MAX_KEYS = 32
/** A node also ends the idle processes of programs this often, because a turn may give one back after its program has ended. */
const SWEEP_INTERVAL_MS = 1000

export interface PythonHostInit {
  mesh: RuntimeMesh & Pick<Mesh, 'sign' | 'verify'>
  logger: Logger
  log: BehaviourHost['log']
  /** Only a node with `--python` has it. Any node serves programs. */
  launch: Launch | undefined
  /** Why this node cannot keep the state of a class, if it cannot. */
  stateObstacle?: string | undefined
}

type HostRuntime = Pick<Runtime, 'callable' | 'deactivate'>

/** Supplies the runtime with the types whose code is Python, and serves the programs on this machine. */
export class PythonHost {
  readonly #init: PythonHostInit
  readonly #programs: Programs
  readonly #shared: BehaviourHost
  readonly #kinds = new WeakMap<PythonTraits, Kind>()
  /** The activations that have been admitted or are asking the other nodes, each with the version of a program's type. */
  readonly #behaviours = new Map<PythonBehaviour, { isAdmitted: boolean }>()
  readonly #versions = new WeakMap<PythonBehaviour, string>()
  readonly #sockets = new Set<Duplex>()
  readonly #timer = setInterval(() => this.#sweep(), SWEEP_INTERVAL_MS).unref()
  readonly #off: () => void
  #attached: { runtime: HostRuntime; deployed(name: string): Traits | undefined } | undefined

  constructor(init: PythonHostInit) {
    const { mesh, log, launch = () => Promise.reject(new InvalidParametersError('this node runs no Python')) } = init
    this.#init = init
    this.#programs = new Programs(mesh, () => this.#sweep())
    this.#shared = {
      pool: new Pool({ launch, host: () => mesh.hostName(mesh.peer), serve: (frames, owner) => this.#session(frames, owner) }),
      callers: new Callers(mesh),
      cores: pLimit(1),
      isLive: program => this.#programs.isLive(program),
      verify: mesh.verify,
      log,
      admit: behaviour => this.#admit(behaviour),
      closed: behaviour => void this.#behaviours.delete(behaviour)
    }
    this.#off = mesh.handle(RESIDENT_PROTOCOL, (request, { from }) =>
      Uint8Array.of(Number(this.#has(Buffer.from(request).toString(), from)))
    )
  }

  /** @param deployed - returns the traits of the current deployment of a name */
  attach(runtime: HostRuntime, deployed: (name: string) => Traits | undefined): void {
    this.#attached = { runtime, deployed }
  }

  /** Serves a program until its connection ends. The program can run any code on the nodes that have Python. */
  serve(connection: Duplex): void {
    const frames = new Frames(connection)
    const { socket } = frames
    const session = this.#session(frames)
    this.#sockets.add(socket)
    frames.onFrame = (header, values) => session.receive(header, values)
    socket.on('error', error => this.#init.logger.debug(`the connection of a Python program has failed: ${error.message}`))
    socket.once('end', () => socket.destroy())
    socket.once('close', () => this.#sockets.delete(socket) && session.close())
  }

  /** Returns a type that a running program has defined, or one for tasks. */
  kind(name: string): Kind | undefined {
    const traits = this.#programs.traitsOf(name)
    if (traits === undefined) return undefined
    const kind = this.#kinds.get(traits) ?? this.kindOf(traits, shortHash(traits))
    this.#kinds.set(traits, kind)
    return kind
  }

  kindOf(traits: PythonTraits, version: string, deployed?: DeployedCode): Kind {
    return {
      version,
      fenced: traits.fenced,
      stateVersion: traits.state,
      definition: traits,
      traits: { ...traits, events: [] },
      features: featuresFor(traits),
      isResident: traits.python.isClass,
      // The queue gives each core one input at a time, because it cannot measure these processes.
      processes: () => ({ shared: this.#cores, isolated: 1 }),
      processOf: () => undefined,
      behaviour: services => {
        const behaviour = new PythonBehaviour(this.#shared, services, traits, deployed)
        if (deployed === undefined) this.#versions.set(behaviour, version)
        return behaviour
      }
    }
  }

  /** Returns why no node can run a type. */
  obstacleTo(name: string, traits: PythonTraits): Error | undefined {
    return obstacleTo(this.#init.mesh, name, traits)
  }

  async close(): Promise<void> {
    clearInterval(this.#timer)
    for (const socket of this.#sockets) socket.destroy()
    await this.#shared.pool.close()
    this.#off()
    this.#shared.callers.close()
    this.#programs.close()
  }

  get #cores(): number {
    const { mesh } = this.#init
    return coresOf(mesh.capabilities(mesh.peer))
  }

  #session(frames: Frames, owner?: Owner): Session {
    const { runtime, deployed } = this.#attached!
    const { callers } = this.#shared
    return new Session({ ...this.#init, callable: runtime.callable, programs: this.#programs, callers, deployed }, frames, owner)
  }

  async #admit(behaviour: PythonBehaviour): Promise<void> {
    const { mesh } = this.#init
    const { services, traits, isWorker } = behaviour
    const hosts = hostsOf(mesh, featuresFor(traits))
    if (!hosts.includes(mesh.peer)) throw this.obstacleTo(services.address.actor, traits) ?? new Moved()
    this.#shared.cores.concurrency = this.#cores
    const entry = { isAdmitted: false }
    this.#behaviours.set(behaviour, entry)
    if (traits.python.isClass && !isWorker) {
      if (!traits.fenced) await this.#findElsewhere(formatAddress(services.address), hosts)
      await this.#makeRoom(behaviour)
    }
    entry.isAdmitted = true
  }

  /** An actor's memory cannot move, so it stays where it has started although placement changes with the members. @throws Moved */
  async #findElsewhere(name: string, hosts: string[]): Promise<void> {
    const { mesh } = this.#init
    const others = hosts.filter(peer => peer !== mesh.peer)
    const ask = (peer: string) => mesh.request(peer, RESIDENT_PROTOCOL, Buffer.from(name), { deadline: RESIDENT_TIMEOUT_MS })
    const answers = await Promise.allSettled(others.map(ask))
    const holder = others[answers.findIndex(answer => answer.status === 'fulfilled' && answer.value[0] === 1)]
    if (holder !== undefined) throw new Elsewhere(holder)
    // The caller tries again until the silent node answers or is dead.
    if (answers.some(({ status }) => status === 'rejected')) throw new Moved()
  }

  /** Of two nodes that start the same actor at once, the one with the lower id keeps it. */
  #has(name: string, asker: string): boolean {
    const isPreferred = this.#init.mesh.peer < asker
    return [...this.#behaviours].some(
      ([{ services }, { isAdmitted }]) => formatAddress(services.address) === name && (isAdmitted || isPreferred)
    )
  }

  /** Passivates the least recently used key of a class with `state`. @throws OverloadedError if that class has no room */
  async #makeRoom({ services: { address }, traits }: PythonBehaviour): Promise<void> {
    const limit = Math.max(MAX_KEYS, this.#cores)
    const keys = [...this.#behaviours.keys()].filter(({ services, isWorker }) => services.address.actor === address.actor && !isWorker)
    if (keys.length <= limit) return
    const idleSince = ({ services }: PythonBehaviour) => services.eviction?.idleSince() ?? Infinity
    const [oldest] = keys.filter(other => idleSince(other) < Infinity).sort((a, b) => idleSince(a) - idleSince(b))
    if (oldest !== undefined) return await oldest.services.eviction?.passivate()
    const { mesh } = this.#init
    if (traits.fenced) throw new Moved(`${limit} other keys of ${address.actor} are busy on ${mesh.hostName(mesh.peer)}`)
    const advice = 'use fewer keys, end unused ones with the option idle, or keep their data in state'
    throw new OverloadedError(`${mesh.hostName(mesh.peer)} already runs ${limit} keys of ${address.actor}, each in a process; ${advice}`)
  }

  /** Ends the actors whose program has ended, or whose name has been deployed or defined with other options. */
  #sweep(): void {
    if (this.#attached === undefined) return
    const { runtime, deployed } = this.#attached
    for (const behaviour of this.#behaviours.keys()) {
      const { actor, key } = behaviour.services.address
      const version = this.#versions.get(behaviour)
      if (version === undefined || (version === this.kind(actor)?.version && deployed(actor) === undefined)) continue
      this.#versions.delete(behaviour)
      runtime
        .deactivate({ name: actor }, key, { graceMs: 0, reason: 'its program has ended or has replaced it' })
        .catch(error => this.#init.logger.warn(`${actor}/${key} did not end cleanly: ${error.message}`))
    }
    this.#shared.pool.sweep(program => this.#programs.isLive(program))
  }
}
