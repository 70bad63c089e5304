import { decode, encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import { AbortedError, InvalidParametersError, MalformedError, NotFoundError, orAborted } from '../../common/index.ts'
import { type Address, parseAddress } from '../address.ts'
import type { SetStateOptions, SetStateResult, StoredState } from '../administration.ts'
import { Queue } from '../calls/index.ts'
import {
  type ActorPage,
  decodeEntry,
  type ExportedActor,
  encodeEntry,
  type ImportOptions,
  type ImportResult,
  type ListOptions
} from '../inventory/index.ts'
import { mapSessions } from '../map/sessions.ts'
import type { Runtime } from '../runtime.ts'
import { type Line, logNamesOf } from './actor-logs.ts'
import type { Deployments, DeploymentsMesh } from './deployments.ts'
import { mergeEnvironment, visiblePolicy } from './environment.ts'
import { type Policy, readPolicy, writePolicy } from './policy.ts'
import type {
  ActorCallOptions,
  ActorService,
  ActorStatus,
  Deployed,
  DeploymentStatus,
  DeployOptions,
  LogLine,
  ProcessStatus,
  RollBackOptions,
  Told
} from './service-types.ts'

const STATUS_PROTOCOL = '/gradmesh/actor-status/1.0.0'
const LOG_PROTOCOL = '/gradmesh/actor-log/1.0.0'
const STATUS_TIMEOUT_MS = 3000
/** The number of actors that one node reports, most recently used first. */
const MAX_REPORTED_ACTORS = 2000
/** The number of log lines that are queued for a reader. Further lines are dropped. */
const MAX_QUEUED_LINES = 1000
/** How often log streams that have ended are reopened. */
const RECONNECT_INTERVAL_MS = 1000

interface NodeStatus {
  actors: Omit<ActorStatus, 'node'>[]
  processes: Omit<ProcessStatus, 'node'>[]
}

const count = z.number().nonnegative()
const text = z.string().max(600)
const MAX_REPORTED_PROCESSES = 1000
const statusSchema = z.object({
  actors: z
    .array(z.object({ address: text, version: text.nullable(), epoch: count, busy: z.boolean(), idle: z.number() }))
    .max(MAX_REPORTED_ACTORS),
  processes: z
    .array(
      z.object({
        names: z.array(text).max(64),
        version: text,
        pid: count.nullable(),
        state: text,
        actors: count,
        memory: count,
        memoryLimit: count,
        cpu: count,
        network: z.boolean()
      })
    )
    .max(MAX_REPORTED_PROCESSES)
})
const lineSchema = z.object({
  time: z.number(),
  level: z.enum(['debug', 'info', 'warn', 'error']),
  text: z.string().max(2000),
  actor: text.optional()
})
const logSchema = z.strictObject({ address: z.string().max(600), live: z.boolean() })

/** Implements {@link ActorService} for the CLI and for `mesh.actors`. */
export class Actors implements ActorService {
  readonly tasks: ActorService['tasks']
  readonly maps: ActorService['maps']
  readonly #mesh: DeploymentsMesh
  readonly #runtime: Runtime
  readonly #deployments: Deployments

  constructor(mesh: DeploymentsMesh, runtime: Runtime, deployments: Deployments) {
    this.#mesh = mesh
    this.#runtime = runtime
    this.tasks = runtime.tasks
    this.maps = mapSessions(runtime.map)
    this.#deployments = deployments
    mesh.handle(STATUS_PROTOCOL, async () => encode(await this.#status()))
    mesh.handleStream(LOG_PROTOCOL, (request, { signal }) => this.#lines(request, signal))
  }

  deploy(code: Uint8Array, options?: DeployOptions): Promise<Deployed> {
    return this.#deployments.deploy(code, options)
  }

  async rollBack(name: string, options: RollBackOptions = {}): Promise<Deployed> {
    throwIfAborted(options.signal)
    return await this.#deployments.rollBack(name, options)
  }

  async undeploy(name: string, options: { signal?: AbortSignal } = {}): Promise<Told> {
    throwIfAborted(options.signal)
    return await this.#deployments.undeploy(name, options)
  }

  async deployments({ signal }: { signal?: AbortSignal } = {}): Promise<DeploymentStatus[]> {
    throwIfAborted(signal)
    return this.#deployments.names.list().map(({ name, current, versions }) => ({
      name,
      current: current?.version ?? null,
      methods: current?.traits.methods ?? [],
      versions: versions.map(({ version, at, by }) => ({ version, at, by }))
    }))
  }

  async call(address: string, method: string, argument: unknown, { deadline, node, signal }: ActorCallOptions = {}): Promise<unknown> {
    const { actor, key } = parseAddress(address)
    return await this.#runtime.at({ name: actor }, key, { node }).call(method as never, argument as never, { deadline, signal } as never)
  }

  at: ActorService['at'] = (type, key) => this.#runtime.at(type, key)

  async erase(address: string, { signal }: { signal?: AbortSignal } = {}): Promise<boolean> {
    return await orAborted(this.#runtime.administration.erase(this.#target(address, signal)), `erasing ${address}`, signal)
  }

  async getState(address: string, options: { signal?: AbortSignal } = {}): Promise<StoredState> {
    return await this.#runtime.administration.getState(this.#target(address, options.signal), options)
  }

  async setState(address: string, state: unknown, options: SetStateOptions = {}): Promise<SetStateResult> {
    return await this.#runtime.administration.setState(this.#target(address, options.signal), state, options)
  }

  async kill(address: string, options: { signal?: AbortSignal } = {}): Promise<string[]> {
    const target = this.#target(address, options.signal)
    const nodes = await this.#runtime.administration.kill(target, options)
    throwIfAborted(options.signal)
    if (nodes.length === 0) this.#checkExists(target.actor)
    return nodes
  }

  list(options?: ListOptions): Promise<ActorPage> {
    return this.#runtime.inventory.list(options)
  }

  async *export({ prefix, signal }: Pick<ListOptions, 'prefix' | 'signal'> = {}): AsyncIterable<ExportedActor> {
    for await (const entry of this.#runtime.inventory.export({ prefix, signal })) yield decodeEntry(entry)
  }

  async import(actors: readonly ExportedActor[], options?: ImportOptions): Promise<ImportResult> {
    return await this.#runtime.inventory.import(actors.map(encodeEntry), options)
  }

  /** Parses the address of an operator's command. @throws AdmissionError for the nodes' own actors */
  #target(address: string, signal: AbortSignal | undefined): Address {
    throwIfAborted(signal)
    const target = parseAddress(address)
    this.#deployments.checkTarget(target)
    return target
  }

  /** @throws NotFoundError if no member has registered an actor of this name and none was ever deployed */
  #checkExists(actor: string): void {
    const registered = this.#mesh.alive().some(node => this.#mesh.capabilities(node)?.actors?.includes(actor))
    if (registered || this.#deployments.names.get(actor) !== undefined) return
    throw (
      this.#deployments.unreadable(actor) ?? new NotFoundError(`no actor is named ${actor}: neither registered by a program nor deployed`)
    )
  }

  async actors(options: { signal?: AbortSignal } = {}): Promise<ActorStatus[]> {
    const all = await this.#statusOfAllNodes(options)
    return all.flatMap(({ node, actors }) => actors.map(a => ({ node, ...a }))).sort((a, b) => (a.address < b.address ? -1 : 1))
  }

  async processes(options: { signal?: AbortSignal } = {}): Promise<ProcessStatus[]> {
    const all = await this.#statusOfAllNodes(options)
    return all.flatMap(({ node, processes }) => processes.map(p => ({ node, ...p })))
  }

  /** Reads from all members, including those that join later, because the actor may move. */
  async *logs(address: string, options: { live?: boolean; signal?: AbortSignal } = {}): AsyncIterable<LogLine> {
    const { live = false } = options
    this.#checkExists(logNamesOf(address).actor)
    const over = new AbortController()
    const signal = options.signal === undefined ? over.signal : AbortSignal.any([over.signal, options.signal])
    const request = encode({ address, live })
    const lines = new Queue<LogLine>(MAX_QUEUED_LINES)
    const reading = new Set<string>()
    // The time of each node's last line and the number of lines with that time. A reopened stream repeats old lines, which are skipped.
    const positions = new Map<string, { time: number; count: number }>()
    const read = async (node: string) => {
      reading.add(node)
      const last = positions.get(node) ?? { time: 0, count: 0 }
      positions.set(node, last)
      const { time: since, count: known } = last
      let same = 0
      const items = node === this.#mesh.peer ? this.#lines(request, signal) : this.#mesh.stream(node, LOG_PROTOCOL, request, { signal })
      try {
        for await (const item of items) {
          const line = lineSchema.parse(decode(item))
          if (line.time < since || (line.time === since && ++same <= known)) continue
          last.count = line.time === last.time ? last.count + 1 : 1
          last.time = line.time
          lines.push({ node, ...line })
        }
      } finally {
        reading.delete(node)
      }
    }
    if (!live) {
      await Promise.allSettled(this.#mesh.alive().map(read))
      yield* lines.close().sort((a, b) => a.time - b.time)
      return
    }
    const readAll = () => {
      // A stream that fails is reopened by the next call of this function.
      for (const node of this.#mesh.alive()) if (!reading.has(node)) read(node).catch(() => {})
    }
    const reconnect = setInterval(readAll, RECONNECT_INTERVAL_MS).unref()
    const off = this.#mesh.onMembers(readAll)
    signal.addEventListener('abort', () => lines.finish(), { once: true })
    try {
      readAll()
      if (!signal.aborted) yield* lines
    } finally {
      clearInterval(reconnect)
      off()
      over.abort()
    }
  }

  async policy(change?: Partial<Policy>, { signal }: { signal?: AbortSignal } = {}): Promise<Policy> {
    throwIfAborted(signal)
    const { records } = this.#mesh
    if (change === undefined) return visiblePolicy(readPolicy(records))
    try {
      const { env: changes, ...settings } = change
      const env = changes === undefined ? undefined : mergeEnvironment(readPolicy(records).env, changes)
      const policy = writePolicy(records, { ...settings, ...(env && { env }) })
      await orAborted(this.#deployments.spreadPolicy(), 'sending the policy to the other members', signal)
      return visiblePolicy(policy)
    } catch (error) {
      if (!(error instanceof z.ZodError)) throw error
      const [issue] = error.issues
      throw new InvalidParametersError(`invalid policy, ${issue?.path.join('.')}: ${issue?.message}`)
    }
  }

  async #status(): Promise<NodeStatus> {
    const active = this.#runtime.active().sort((a, b) => a.idle - b.idle)
    const running = await this.#deployments.sandboxes.list()
    return {
      actors: active
        .slice(0, MAX_REPORTED_ACTORS)
        .map(({ name, version, epoch, busy, idle }) => ({ address: name, version: version ?? null, epoch, busy, idle })),
      processes: running.slice(0, MAX_REPORTED_PROCESSES).map(({ sandbox, signed }) => ({
        names: signed.manifest.actors.map(a => a.name),
        version: signed.version,
        pid: sandbox.pid ?? null,
        state: sandbox.phase,
        actors: sandbox.guests.length,
        memory: sandbox.usage.rss,
        memoryLimit: sandbox.limits.memory,
        cpu: sandbox.usage.cpu,
        network: sandbox.limits.network
      }))
    }
  }

  async #statusOfAllNodes({ signal }: { signal?: AbortSignal }): Promise<({ node: string } & NodeStatus)[]> {
    const mesh = this.#mesh
    const answers = mesh.alive().map(async node => {
      if (node === mesh.peer) return { node, ...(await this.#status()) }
      const options = { deadline: STATUS_TIMEOUT_MS, signal }
      return { node, ...statusSchema.parse(decode(await mesh.request(node, STATUS_PROTOCOL, new Uint8Array(0), options))) }
    })
    return (await Promise.allSettled(answers)).flatMap(a => (a.status === 'fulfilled' ? [a.value] : []))
  }

  async *#lines(request: Uint8Array, signal: AbortSignal | undefined): AsyncGenerator<Uint8Array> {
    const parsed = logSchema.safeParse(decode(request))
    if (!parsed.success) throw new MalformedError('malformed log request: expected an actor address')
    const { address, live } = parsed.data
    const { logs } = this.#deployments
    const queue = new Queue<Line>(MAX_QUEUED_LINES)
    const { names } = logNamesOf(address)
    const offs = live ? names.map(name => logs.on(name, line => queue.push(line))) : []
    const end = () => void queue.close()
    signal?.addEventListener('abort', end, { once: true })
    try {
      for (const line of logs.get(names)) yield encode(line)
      if (!live || signal?.aborted) return
      for await (const line of queue) yield encode(line)
    } finally {
      for (const off of offs) off()
      signal?.removeEventListener('abort', end)
    }
  }
}

function throwIfAborted(signal: AbortSignal | undefined): void {
  if (signal?.aborted) throw new AbortedError('the call was aborted')
}
