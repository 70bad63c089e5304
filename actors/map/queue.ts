import { AbortedError, deadlines, OutcomeUnknownError, UnreachableError } from '../../common/index.ts'
import type { Activation, Activations, Kind, MeasuredProcess, RuntimeContext } from '../activation/index.ts'
import { type Address, formatAddress } from '../address.ts'
import type { IncomingCall } from '../calls/index.ts'
import { type BusyWorker, Growth } from './growth.ts'
import { hasOwnProcess, parseWorkerKey, processOf, type WorkerKey } from './keys.ts'
import { workerCount } from './placement.ts'
import { needsLease, Pool, type Worker } from './pool.ts'
import { busyError, crashError, type MapTicket } from './ticket.ts'

/** A worker that has started within this time has loaded nothing that is worth waiting for. */
const CHEAP_START_MS = 20
/** A worker with a steady supply of inputs keeps its lease for this many times the duration of its start. */
const SLICE_PER_START = 10
/** An input is given back after this long even if its line moves, because its call has a deadline for the wait too. */
const MAX_WAIT_MS = 60_000

export interface MapQueueInit extends RuntimeContext {
  activations: Activations
  /** Finds or starts the activation that an ordinary call would reach. */
  activation(target: Address, choice: number, pinned: boolean): Activation
  /** Restarts a per-device actor with the current code. */
  restart(target: Address): void
}

interface Input extends PromiseWithResolvers<unknown> {
  call: IncomingCall
  ticket: MapTicket
  kind: Kind
  arrivedAt: number
}

/** The inputs of one map for one pool. */
interface Line {
  actor: string
  poolName: string
  pool: Pool
  waiting: Input[]
  running: number
  /** When a worker last took an input. */
  movedAt: number
}

/** The input that a worker is computing. */
interface Execution {
  /** Its level of nesting. */
  level: number
  /** Names its process, if that is a deployed type's. */
  process: string | undefined
  /** Whether another input has run in that process meanwhile. */
  hasNeighbours: boolean
}

/** Gives the inputs that all maps send to this node to its idle workers. The map that has the fewest workers goes first. */
export class MapQueue {
  readonly #init: MapQueueInit
  readonly #lines = new Map<string, Line>()
  readonly #starts = new WeakMap<Activation, { endedAt: number; durationMs: number }>()
  readonly #executions = new Map<Activation, Execution>()
  /** For each process, by the prefix of a pool's keys. The pool of a nested map must not wait for that of the outer one. */
  readonly #growths = new WeakMap<MeasuredProcess, Map<string, Growth>>()

  constructor(init: MapQueueInit) {
    this.#init = init
  }

  /** Executes an input. @param kind - the type in the version that the map asks for */
  call(target: Address, call: IncomingCall, kind: Kind, choice: number, pinned: boolean): Promise<unknown> {
    const key = parseWorkerKey(target.key)
    if (key === undefined || kind.fenced || kind.definition.placement === 'each-device') {
      this.#endIfOutdated(target, kind)
      return this.#execute(target, kind, this.#init.activation(target, choice, pinned), call)
    }
    const ticket = call.map!
    const input = { ...Promise.withResolvers<unknown>(), call, ticket, kind, arrivedAt: performance.now() }
    this.#lineOf(target.actor, { ...key, isIsolated: ticket.isIsolated }, input).waiting.push(input)
    deadlines.watch(this)
    this.#dispatch()
    return input.promise
  }

  /** Gives back the inputs that have waited too long, so that their maps can try other nodes. */
  sweep(now: number): boolean {
    this.#dispatch()
    for (const [name, line] of this.#lines) {
      line.waiting = line.waiting.filter(({ arrivedAt, ticket, call, reject }) => {
        const stillSince = Math.max(arrivedAt, line.movedAt)
        const isOverdue = now - stillSince >= ticket.waitMs || now - arrivedAt >= Math.min(MAX_WAIT_MS, call.deadline)
        if (call.signal?.().aborted) reject(new AbortedError(`the map of ${line.actor} was cancelled`))
        else if (isOverdue) reject(busyError(line.actor, line.pool.isStuck))
        else return true
        return false
      })
      if (line.waiting.length + line.running === 0) this.#lines.delete(name)
    }
    return this.#lines.size > 0
  }

  close(): void {
    for (const { waiting } of this.#lines.values()) for (const { reject } of waiting) reject(new UnreachableError('this node is stopping'))
    this.#lines.clear()
  }

  #lineOf(actor: string, key: WorkerKey, { kind, ticket }: Input): Line {
    const { activations, mesh, self } = this.#init
    const poolName = `${actor}/${key.prefix} ${key.isIsolated}`
    const name = `${poolName} ${ticket.id}`
    let line = this.#lines.get(name)
    if (line === undefined) {
      const pool = [...this.#lines.values()].find(other => other.poolName === poolName)?.pool ?? new Pool(activations, actor, key)
      pool.growTo(key.isIsolated ? (kind.processes?.().isolated ?? 1) : workerCount(mesh.capabilities(self), kind.definition.needs))
      line = { actor, poolName, pool, waiting: [], running: 0, movedAt: 0 }
      this.#lines.set(name, line)
    }
    if (!key.isIsolated) line.pool.growTo(key.slot + 1)
    return line
  }

  #dispatch(): void {
    for (;;) {
      const lines = [...this.#lines.values()].filter(({ waiting }) => waiting.length > 0)
      lines.sort((a, b) => a.running - b.running || a.waiting[0]!.arrivedAt - b.waiting[0]!.arrivedAt)
      if (!lines.some(line => this.#startNext(line))) return
    }
  }

  /** @returns whether the line's first input has left it */
  #startNext(line: Line): boolean {
    const input = line.waiting[0]!
    let worker: Worker | undefined
    try {
      worker = line.pool.idleWorker(input.kind, (idle, busy) => this.#admits(idle, input, busy))
      if (worker === undefined || !(line.pool.isWarm(worker, input.kind) || this.#makeRoom(worker, input))) return false
    } catch (error) {
      // The policy may be unreadable, or the lock of a GPU.
      line.waiting.shift()!.reject(error)
      return true
    }
    line.waiting.shift()
    line.running++
    line.movedAt = performance.now()
    worker.isTaken = true
    void this.#run(worker, input)
      .then(input.resolve, input.reject)
      .then(() => {
        line.running--
        worker.isTaken = false
        this.#dispatch()
      })
    return true
  }

  /** Whether the process of a worker may take an input besides those of `busy`. */
  #admits(worker: Worker, { kind, call }: Input, busy: BusyWorker[]): boolean {
    if (kind.processOf === undefined || hasOwnProcess(kind.definition, worker.address.key)) return true
    return this.#growthOf(worker, kind)?.admits(call.method, busy) ?? busy.length === 0
  }

  #growthOf({ address: { key } }: Worker, kind: Kind): Growth | undefined {
    const process = kind.processOf?.(key)
    if (process === undefined) return undefined
    const { prefix } = parseWorkerKey(key)!
    const growths = this.#growths.get(process) ?? new Map<string, Growth>()
    if (!growths.has(prefix)) this.#growths.set(process, growths.set(prefix, new Growth(() => process.measure())))
    return growths.get(prefix)
  }

  /** Ends the workers that are in the way of a new one. @returns false if the input should wait for them */
  #makeRoom(worker: Worker, { kind, call }: Input): boolean {
    const { activations } = this.#init
    activations.evict(worker.name)
    if (!needsLease(kind)) return true
    const needs = kind.definition.needs!
    if (activations.workerLeases.reclaim(needs, other => this.#hasHadItsTurn(other))) return true
    // The workers of an outer map wait for this input. If the others do not hold enough, the activation is refused with the reason.
    const level = levelOf(call)
    return !activations.workerLeases.suffice(needs, other => (this.#executions.get(other)?.level ?? level) >= level)
  }

  /** Two maps that share a device must not load their models again for each input. */
  #hasHadItsTurn(worker: Activation): boolean {
    const start = this.#starts.get(worker)
    if (start === undefined || start.durationMs < CHEAP_START_MS) return true
    const now = performance.now()
    return now - worker.lastUsed > start.durationMs || now - start.endedAt > SLICE_PER_START * start.durationMs
  }

  async #run(worker: Worker, { call, kind, arrivedAt }: Input): Promise<unknown> {
    const { address, name } = worker
    const { activations } = this.#init
    if (call.signal?.().aborted) throw new AbortedError(`the map of ${address.actor} was cancelled`)
    const now = performance.now()
    const warm = activations.get(name)
    const activation = warm ?? activations.activate(address, kind, 0, true)
    // A start lasts until the first handler begins, because a worker in Python loads its code only when it has an input.
    const started = () => void this.#starts.set(activation, { endedAt: performance.now(), durationMs: performance.now() - now })
    const onBegin = warm === undefined ? started : undefined
    const value = await this.#execute(address, kind, activation, { ...call, onBegin, deadline: call.deadline - (now - arrivedAt) })
    this.#growthOf(worker, kind)?.finished(worker.slot)
    return value
  }

  async #execute(target: Address, kind: Kind, activation: Activation, call: IncomingCall): Promise<unknown> {
    const shared = kind.processes?.().shared
    const process = shared === undefined ? undefined : `${kind.version} ${target.actor} ${processOf(kind.definition, target.key, shared)}`
    const execution = { level: levelOf(call), process, hasNeighbours: false }
    for (const other of process === undefined ? [] : this.#executions.values()) {
      if (other.process === process) other.hasNeighbours = execution.hasNeighbours = true
    }
    this.#executions.set(activation, execution)
    try {
      return await activation.call(call)
    } catch (error) {
      if (!(error instanceof OutcomeUnknownError && activation.hasCrashed && kind.version !== undefined)) throw error
      // The map limits the attempts of the input, and the worker must stay available for the others.
      this.#init.activations.forgetCrashes(formatAddress(target))
      throw crashError(error, hasOwnProcess(kind.definition, target.key), execution.hasNeighbours)
    } finally {
      this.#executions.delete(activation)
    }
  }

  /** A fenced or per-device actor has a life outside the map, so it only ever moves to the current version. */
  #endIfOutdated(target: Address, wanted: Kind): void {
    const { activations, kind, restart } = this.#init
    const name = formatAddress(target)
    const active = activations.kindOf(name)
    if (active === undefined || active.version === wanted.version || active.version === kind(target.actor)?.version) return
    activations.evict(name)
    if (wanted.definition.placement === 'each-device') restart(target)
  }
}

/** Counts the workers of other maps that wait for a call. */
function levelOf({ chain = [] }: IncomingCall): number {
  return chain.filter(link => /^[^/]+\/map\//.test(link)).length
}
