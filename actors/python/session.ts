import { randomBytes, randomUUID } from 'node:crypto'
import { setTimeout as sleep } from 'node:timers/promises'
import { InvalidParametersError, type Logger, NotFoundError, TooLargeError, toWireError } from '../../common/index.ts'
import type { Mesh } from '../../mesh/index.ts'
import { address } from '../address.ts'
import { type Callable, inTurn, MAP_WORKERS, type WorkerList, type WorkerQuery } from '../calls/index.ts'
import { retriesOf, wasNotExecuted } from '../calls/retries.ts'
import { PYTHON_CALL } from '../calls/wire.ts'
import type { RuntimeMesh } from '../runtime-types.ts'
import type { Traits } from '../sandbox/index.ts'
import { recycleSegments } from '../spare-segments.ts'
import { tasksOf } from '../tasks/client.ts'
import { encodeValue, MAX_VALUE } from '../values.ts'
import type { Callers } from './callers.ts'
import { type Frames, type Header, type Parts, sizeOfParts } from './frames.ts'
import { obstacleTo } from './hosts.ts'
import { type Code, type News, PythonMap, type PythonMapOptions } from './map.ts'
import {
  type CodeName,
  delayAfter,
  isFailure,
  type Outcome,
  type PackedRequest,
  type Printed,
  packRequest,
  type Reply,
  type Request,
  TASK_METHOD
} from './messages.ts'
import type { CallingTurn, Owner, Requests } from './pool.ts'
import { type Programs, shortHash } from './programs.ts'
import { checkDefinition, PYTHON_PROTOCOL, type PythonTraits, traitsOf } from './traits.ts'

/** A node that has not heard of a type yet is asked again after this pause, for at most this long. */
const UNKNOWN_TYPE = { pauseMs: 20, patienceMs: 10_000 }
/** The rest of a task's argument is left for its signature. */
const MAX_TASK_BYTES = MAX_VALUE - 64 * 1024

export interface SessionInit {
  mesh: RuntimeMesh & Pick<Mesh, 'sign'>
  logger: Logger
  callable: Callable
  programs: Programs
  callers: Callers
  deployed(name: string): Traits | undefined
  stateObstacle?: string | undefined
}

/** Refers to the last code that was sent for `slot`. New code is the first value of its frame. */
interface SentCode {
  slot: string
  newCode?: Omit<CodeName, 'offer'>
}

type CallOptions = Pick<PythonMapOptions, 'idempotent' | 'retries' | 'deadline'>

/** The frames of python/gradmesh/_remote/link.py. The answers have the same `id`. */
type Message = { id: number } & (
  | { type: 'define'; protocol: number; definition: unknown; identity: string; use: 'map' | 'key' | 'task' }
  | ({ type: 'map'; actor: string; method: string; options: PythonMapOptions } & SentCode)
  | ({ type: 'inputs' } & SentCode)
  | ({ type: 'call'; actor: string; key: string; method: string; options: CallOptions } & SentCode)
  | ({ type: 'spawn'; actor: string; options: CallOptions } & SentCode)
  | { type: 'task'; action: 'result' | 'status' | 'cancel'; task: string; deadline?: number }
  | { type: 'cancel' }
)
type Of<Type> = Extract<Message, { type: Type }>

/** Serves the calls of one Python process, which is a program or a worker. When it is closed, its calls end, and so do its actors. */
export class Session implements Requests {
  turn: CallingTurn | undefined
  readonly #init: SessionInit
  readonly #frames: Frames
  readonly #owner: Owner | undefined
  /** It also names the session's own program. */
  readonly #id = randomBytes(8).toString('hex')
  readonly #codes = new Map<string, Code>()
  /** The program under which each type was defined. */
  readonly #programOf = new Map<string, string>()
  readonly #open = new Map<number, { ended: AbortController; map?: PythonMap; place?: number }>()
  #offers = 0

  /** @param owner - that of a worker's process */
  constructor(init: SessionInit, frames: Frames, owner?: Owner) {
    this.#init = init
    this.#frames = frames
    this.#owner = owner
  }

  receive(message: Message, values: Parts[]): void {
    const { id } = message
    const code = 'slot' in message ? this.#codeOf(message, values) : undefined
    if (message.type === 'cancel') this.#open.get(id)?.ended.abort()
    else if (message.type === 'inputs') this.#open.get(id)?.map?.add(values, code!)
    else if (this.turn === undefined) void this.#serve(message, code!, values)
    else void inTurn(this.turn.scope, () => this.#serve(message, code!, values))
  }

  close(): void {
    for (const { ended } of this.#open.values()) ended.abort()
    try {
      this.#init.programs.end(this.#id)
    } catch (error) {
      this.#init.logger.warn(`the workers of a program that has ended keep running: ${(error as Error).message}`)
    }
  }

  #codeOf({ slot, newCode }: SentCode, values: Parts[]): Code {
    if (newCode) this.#codes.set(slot, { name: { ...newCode, offer: `${this.#id}/${++this.#offers}` }, pickle: values.shift()![0]! })
    return this.#codes.get(slot)!
  }

  async #serve(message: Exclude<Message, Of<'cancel' | 'inputs'>>, code: Code, values: Parts[]): Promise<void> {
    const { id } = message
    const { listeners } = this.#init.callers
    const ended = new AbortController()
    const { signal } = ended
    const callable = this.turn?.callable ?? this.#init.callable
    this.#open.set(id, { ended })
    listeners.set(`${this.#id}/${id}`, printed => this.#print(id, printed))
    try {
      if (message.type === 'define') this.#send({ id, value: this.#define(message) })
      else if (message.type === 'map') await this.#map(message, code, values, callable, signal)
      else if (message.type === 'call') this.#tellOutcome(id, await this.#call(message, code, values, callable, signal))
      else if (message.type === 'spawn') this.#send({ id, value: await this.#spawn(message, code, values, callable) })
      else await this.#task(message, callable, signal)
    } catch (error) {
      if (!signal.aborted) this.#send({ id, error: toWireError(error) })
    } finally {
      if (message.type === 'map') ended.abort()
      this.#open.delete(id)
      listeners.delete(`${this.#id}/${id}`)
    }
  }

  /** Returns the name of the type that runs a definition. @throws InvalidParametersError if no node can run it */
  #define({ protocol, definition: given, identity, use }: Of<'define'>): string {
    const { mesh, programs, deployed, stateObstacle } = this.#init
    if (protocol !== PYTHON_PROTOCOL)
      throw new InvalidParametersError("the package gradmesh and this machine's node are of different releases; install the same for both")
    const definition = checkDefinition(given)
    const { name, hasState, isClass, fingerprint } = definition
    if (hasState && stateObstacle !== undefined)
      throw new InvalidParametersError(`the state of ${name} cannot be kept, because ${stateObstacle}`)
    const existing = use === 'key' || hasState ? deployed(name) : undefined
    if (existing !== undefined) {
      if (existing.python?.fingerprint === fingerprint && existing.python.version === definition.python) return name
      const advice = 'deploy this class with mesh deploy --now, or give it another name with @gradmesh.actor(name=...)'
      throw new InvalidParametersError(`an actor named ${name} is deployed with other code or for another Python; ${advice}`)
    }
    // The code comes with each call, so the type stays the same when it is defined again.
    const traits: PythonTraits = traitsOf({ ...definition, methods: [], fingerprint: '' })
    const obstacle = obstacleTo(mesh, name, traits)
    if (obstacle !== undefined) throw obstacle
    if (use === 'task') return programs.defineTask(traits)
    const owner = this.#owner
    // A task may outlast its program, so it shares with that only the actors whose memory the program may have filled.
    const isShared = owner?.kind === 'program' || (owner?.kind === 'task' && use === 'key' && !hasState)
    const program = isShared ? owner.id : this.#id
    if (isShared && !programs.isLive(program)) throw new NotFoundError(`${name} has ended with its program; deploy it, or give it a state`)
    const actor = hasState ? name : `${name.slice(0, 50)}-${shortHash([program, identity, isClass ? null : traits])}`
    programs.define(actor, traits, program, !isShared)
    this.#programOf.set(actor, program)
    return actor
  }

  async #map({ id, actor, method, options }: Of<'map'>, code: Code, inputs: Parts[], callable: Callable, signal: AbortSignal) {
    const open = this.#open.get(id)!
    // Calls in turn find the same warm worker, preferably on this node. Calls from several threads begin with different ones.
    const taken = new Set([...this.#open.values()].map(other => other.place))
    let place = 0
    while (taken.has(place)) place++
    const listWorkers = async (query: WorkerQuery): Promise<WorkerList> => {
      const { workers, version } = (await callable.call(address(actor, 'map'), MAP_WORKERS, query)) as WorkerList
      const own = workers.findIndex(({ node }) => node === this.#init.mesh.peer)
      const first = (Math.max(0, own) + place) % Math.max(1, workers.length)
      return { workers: [...workers.slice(first), ...workers.slice(0, first)], version }
    }
    const map = new PythonMap({
      id: `${this.#id}/${id}`,
      actor,
      options,
      callable,
      listWorkers,
      signal,
      request: (code, inputs, call) => this.#request({ id, actor, method, deadline: options.deadline }, code, inputs, call),
      tell: news => this.#tell(id, news, `${code.name.title}${method === 'call' ? '' : `.${method}`}`)
    })
    Object.assign(open, { map, place })
    map.add(inputs, code)
    await map.run()
  }

  async #call(message: Of<'call'>, code: Code, inputs: Parts[], callable: Callable, signal: AbortSignal): Promise<Outcome> {
    const { id, actor, key, method, options } = message
    const retries = retriesOf(options)
    const how = { deadline: options.deadline, idempotent: retries.idempotent, signal }
    const call = (request: unknown) => callable.call(address(actor, key), PYTHON_CALL, request, how) as Promise<Reply>
    const attempts = { failures: 0, losses: 0 }
    for (let waitedMs = 0; ;) {
      const reply = await this.#request({ id, actor, method }, code, inputs, call).catch(error => {
        waitedMs += UNKNOWN_TYPE.pauseMs
        if (error instanceof NotFoundError && wasNotExecuted(error, actor) && waitedMs < UNKNOWN_TYPE.patienceMs) return undefined
        throw Object.assign(error, { message: error.message.replaceAll(actor, code.name.title).replaceAll(PYTHON_CALL, method) })
      })
      const outcome = reply?.outcomes[0]
      const delay = outcome === undefined ? UNKNOWN_TYPE.pauseMs : isFailure(outcome) ? delayAfter(outcome, retries, attempts) : undefined
      if (delay === undefined) return outcome!
      await sleep(delay, undefined, { signal })
    }
  }

  async #request(
    { id, actor, method, deadline }: { id: number; actor: string; method: string; deadline?: number },
    { name, pickle }: Code,
    inputs: Parts[],
    call: (request: PackedRequest) => Promise<Reply>
  ): Promise<Reply> {
    const program = this.#programOf.get(actor) ?? ''
    const request = packRequest({ program, code: name, method, inputs, deadline, listener: `${this.#id}/${id}` })
    const reply = await this.#init.callers.offering(name.offer, pickle, () => call(request))
    this.#print(id, reply.printed)
    return reply
  }

  async #spawn({ actor, options }: Of<'spawn'>, { name, pickle }: Code, inputs: Parts[], callable: Callable): Promise<string> {
    const bytes = pickle.length + sizeOfParts(inputs.flat())
    if (bytes > MAX_TASK_BYTES) {
      const advice = 'let it read its data from a file or a URL, or use remote'
      throw new TooLargeError(`the code and the arguments of the task ${name.title} have ${bytes} bytes, but may have 3 MB; ${advice}`)
    }
    const program = this.#owner === undefined || this.#owner.kind === 'deployment' ? this.#id : this.#owner.id
    const request = encodeValue({ program, code: name, pickle, method: 'call', inputs } satisfies Request, 'task')
    const id = randomUUID()
    const argument = { request, signed: this.#init.mesh.sign(request) }
    // The node that stores the task may not have heard of its type yet.
    for (let waitedMs = 0; ; waitedMs += await sleep(UNKNOWN_TYPE.pauseMs, UNKNOWN_TYPE.pauseMs)) {
      try {
        return await tasksOf(callable).start<any, any>({ name: actor }, id, TASK_METHOD, argument, { ...options, id })
      } catch (error) {
        if (!(error instanceof NotFoundError) || waitedMs >= UNKNOWN_TYPE.patienceMs) throw error
      }
    }
  }

  async #task({ id, action, task, deadline }: Of<'task'>, callable: Callable, signal: AbortSignal): Promise<void> {
    const tasks = tasksOf(callable)
    if (action !== 'result') return this.#send({ id, value: await tasks[action](task, { signal }) })
    this.turn?.onWait()
    const { outcomes, printed } = Object(await tasks.result(task, { deadline, signal })) as Partial<Reply>
    if (outcomes === undefined) throw new InvalidParametersError(`task ${task} is not a call of a Python function; use Client.tasks`)
    this.#print(id, printed ?? [])
    this.#tellOutcome(id, outcomes[0]!)
  }

  #print(id: number, printed: Printed[]): void {
    if (printed.length > 0) this.#send({ id, printed })
  }

  /** A result needs no more than its value. */
  #tellOutcome(id: number, outcome: Outcome): void {
    if (isFailure(outcome)) this.#tell(id, { outcomes: [{ index: 0, outcome }] })
    else this.#frames.send({ id }, [outcome], () => recycleSegments(outcome))
  }

  /** The frame has one value for each outcome, and lists the failures by their index. @param what - names a map's function */
  #tell(id: number, { outcomes, ...rest }: Pick<News, 'outcomes'> & Partial<News>, what?: string): void {
    const failures: Record<number, object> = {}
    const values = outcomes.map(({ index, outcome }) => {
      if (!isFailure(outcome)) return outcome
      const message = what === undefined ? outcome.error.message : outcome.error.message.replace(/\S*\$python/g, what)
      failures[index] = { error: { ...outcome.error, message }, traceback: outcome.raised?.traceback }
      return outcome.raised?.pickle ?? []
    })
    const header = { id, indices: outcomes.map(({ index }) => index), failures, ...rest }
    this.#frames.send(header, values, () => recycleSegments(values.flat()))
  }

  #send(header: Header): void {
    this.#frames.send(header)
  }
}
