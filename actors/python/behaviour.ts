import type { LimitFunction } from 'p-limit'
import { AdmissionError, DeadlineError, fromWireError, InvalidParametersError, NotFoundError, shareDetails } from '../../common/index.ts'
import type { MemberSignature } from '../../mesh/index.ts'
import type { Behaviour, InstanceServices, TurnInput } from '../activation/index.ts'
import { formatAddress } from '../address.ts'
import { PYTHON_CALL } from '../calls/wire.ts'
import { parseWorkerKey } from '../map/keys.ts'
import { MAX_ARRAY_BYTES, viewAsPayload } from '../payload.ts'
import type { Patch, PersistentState } from '../state/index.ts'
import { patchBetween } from '../state/patches.ts'
import { decodeValue, encodeValue } from '../values.ts'
import type { Callers } from './callers.ts'
import { type Failure, isFailure, type Outcome, type PackedRequest, type Reply, type Request, unpackRequest } from './messages.ts'
import type { Owner, Pool, Worker } from './pool.ts'
import { Printing } from './printing.ts'
import type { Observer, Setup } from './process.ts'
import { isTaskType } from './programs.ts'
import type { PythonTraits } from './traits.ts'

/** The worker begins no further input of a batch after this long. python/gradmesh/_remote/worker.py has the same number. */
export const BATCH_MS = 50
/** A cancelled input gets this long to finish, which saves the start of another process. */
const CANCEL_GRACE_MS = 1000

/** The code and the variables of a deployed type. */
export interface DeployedCode {
  version: string
  pickle(): Promise<Uint8Array>
  /** Returns the same object until the variables change. */
  env(): Record<string, string>
  /** Hides the secrets among the variables. */
  hide(text: string): string
}

/** What the activations of one node share. */
export interface BehaviourHost {
  pool: Pool
  callers: Callers
  /** Lets one call compute on each core. The queue of a map has a limit of its own. */
  cores: LimitFunction
  isLive(program: string): boolean
  verify(bytes: Uint8Array, signed: MemberSignature): void
  log(address: string, level: 'info' | 'error', text: string): void
  /** @throws if the activation must not start on this node */
  admit(behaviour: PythonBehaviour): Promise<void>
  closed(behaviour: PythonBehaviour): void
}

/** A request, and how its caller wants the answer. */
interface Call extends Request {
  from: 'program' | 'task' | 'plain'
}

/**
 * The node's side of an activation whose code is Python.
 *
 * A class keeps one process, and so does a function with GPUs. If that dies, or a call brings new code, the next turn starts another and
 * runs `__init__` on the committed state. The activation therefore never crashes, and keeps its mailbox and its devices.
 */
export class PythonBehaviour implements Behaviour {
  readonly services: InstanceServices
  readonly traits: PythonTraits
  readonly isWorker: boolean
  readonly #host: BehaviourHost
  readonly #deployed: DeployedCode | undefined
  /** The process that it keeps or has borrowed, and the call whose code that has instantiated. */
  #worker: Worker | undefined
  #opened: { program: string; code: Request['code']; env: Record<string, string> | undefined } | undefined
  #printing: Printing | undefined
  #fields: PersistentState['fields'] = new Map()
  #reported = this.#fields
  #isRunning = false
  #isClosed = false

  constructor(host: BehaviourHost, services: InstanceServices, traits: PythonTraits, deployed?: DeployedCode) {
    this.#host = host
    this.services = services
    this.traits = traits
    this.#deployed = deployed
    this.isWorker = parseWorkerKey(services.address.key) !== undefined
  }

  async open(kept: PersistentState | undefined): Promise<string[]> {
    this.#fields = new Map(kept?.fields)
    this.#reported = this.#fields
    await this.#host.admit(this)
    return []
  }

  async turn(t: TurnInput): Promise<unknown> {
    const call = this.#callOf(t)
    const release = this.isWorker || this.#keepsProcess ? () => {} : await this.#waitForCore()
    try {
      t.signal().throwIfAborted()
      const value = this.#answer(call, await this.#execute(t, call, release))
      return t.reply === 'bytes' ? viewAsPayload(value, `result of ${this.#nameOf(call)}`) : value
    } finally {
      release()
      if (call.from === 'task') this.services.effect({ type: 'passivate' })
    }
  }

  patch(): Patch | undefined {
    if (this.#fields === this.#reported) return undefined
    const patch = patchBetween(this.#reported, { version: 1, fields: this.#fields })
    this.#reported = this.#fields
    return patch
  }

  run(): undefined {}

  async stop(): Promise<void> {}

  async close(): Promise<void> {
    this.#isClosed = true
    this.#host.closed(this)
    await this.#discardWorker()
  }

  /** @throws unless the caller may make this call */
  #callOf({ method, argument, give }: TurnInput): Call {
    const { actor } = this.services.address
    if (method === PYTHON_CALL) return { ...unpackRequest(argument as PackedRequest), from: 'program' }
    if (isTaskType(actor)) {
      const { request, signed } = Object(argument)
      if (!(request instanceof Uint8Array) || signed === undefined) throw new AdmissionError(`only a Python program may call ${actor}`)
      this.#host.verify(request, signed)
      return { ...(decodeValue(request, 'request of a task') as Request), from: 'task' }
    }
    if (this.#deployed === undefined) throw new AdmissionError(`${actor} belongs to a running program; deploy it to call it from elsewhere`)
    const { methods } = this.traits
    if (!methods.includes(method))
      throw new NotFoundError(`${actor} has no method ${JSON.stringify(method.slice(0, 80))}; its methods are: ${methods.join(', ')}`)
    if (give !== undefined) throw new InvalidParametersError(`${actor}.${method} returns a value: use call()`)
    const input = argument === undefined ? [] : [encodeValue(argument, `argument of ${actor}.${method}`, MAX_ARRAY_BYTES)]
    return { program: '', code: { id: '', title: actor, fingerprint: '', offer: '' }, method, inputs: [input], from: 'plain' }
  }

  /** Returns the function that frees the core. */
  async #waitForCore(): Promise<() => void> {
    return await new Promise(acquired => void this.#host.cores(() => new Promise<void>(release => acquired(release))))
  }

  get #keepsProcess(): boolean {
    return this.traits.python.isClass || this.services.devices.length > 0
  }

  async #execute(t: TurnInput, call: Call, onWait: () => void): Promise<Reply> {
    const { callers, pool } = this.#host
    const { listener } = call
    const printing = new Printing(listener === undefined ? undefined : printed => callers.print(t.from, listener, printed))
    const worker = await this.#workerFor(call, t.signal())
    const { process, requests } = worker
    const { address, epoch, callable } = this.services
    const scope = { actor: formatAddress(address), epoch: epoch(), chain: t.chain, deadline: t.deadline, trace: t.trace, ended: false }
    let timer: NodeJS.Timeout | undefined
    const killAfter = (ms: number, error?: Error): void => {
      clearTimeout(timer)
      timer = setTimeout(() => process.kill(error), ms)
    }
    // An actor that is called by key finishes its turn, because its memory would be lost with its process.
    const cancelling = this.isWorker || !this.traits.python.isClass ? t.signal() : undefined
    const cancel = () => killAfter(CANCEL_GRACE_MS)
    cancelling?.addEventListener('abort', cancel)
    process.observer = this.#observer
    requests.turn = { callable, scope, onWait }
    this.#printing = printing
    this.#isRunning = true
    try {
      const failure = await this.#prepare(worker, call, t.from)
      if (failure !== undefined) return { outcomes: [failure], ms: BATCH_MS, printed: await printing.end() }
      t.signal().throwIfAborted()
      scope.deadline = t.execution?.begin() ?? t.deadline
      const what = this.#nameOf(call)
      if (call.deadline !== undefined) {
        const late = `${what} did not finish within ${call.deadline / 1000} s of its start; if it needs longer, raise the option deadline`
        killAfter(call.deadline + (call.inputs.length > 1 ? BATCH_MS : 0), new DeadlineError(late))
      }
      const begun = performance.now()
      const order = { type: 'run', code: this.#codeId(call), method: call.method, isPlain: call.from === 'plain' } as const
      const outcomes = await process.ask(what, order, call.inputs)
      clearTimeout(timer)
      return { outcomes, ms: performance.now() - begun, printed: await printing.end() }
    } finally {
      clearTimeout(timer)
      cancelling?.removeEventListener('abort', cancel)
      scope.ended = true
      requests.turn = undefined
      this.#printing = undefined
      this.#isRunning = false
      if (!this.#keepsProcess) {
        this.#worker = undefined
        pool.give(worker)
      }
    }
  }

  async #workerFor(call: Call, signal: AbortSignal): Promise<Worker> {
    if (this.#worker !== undefined && this.#isOutdated(this.#worker, call)) await this.#discardWorker()
    if (this.#worker !== undefined) return this.#worker
    const { requirements, memory, isClass } = this.traits.python
    const { devices } = this.services
    const isOneOfMany = devices.length === 0 && (this.isWorker || !isClass)
    const setup: Setup = { devices, isOneOfMany, requirements, memory, env: this.#deployed?.env() ?? {} }
    const owner: Owner =
      this.#deployed === undefined
        ? { kind: call.from === 'task' ? 'task' : 'program', id: call.program }
        : { kind: 'deployment', id: this.#deployed.version }
    const worker = await this.#host.pool.take(owner, setup, this.#codeId(call), signal)
    if (this.#isClosed) {
      worker.process.kill()
      throw new NotFoundError(`${this.services.address.actor} has ended`)
    }
    this.#worker = worker
    return worker
  }

  /** Programs with the same class share an actor that has `state`, for as long as the program lives whose code it runs. */
  #isOutdated({ process }: Worker, { program, code }: Call): boolean {
    const opened = this.#opened
    if (!process.isAlive) return true
    if (opened === undefined) return this.traits.python.isClass
    if (this.#deployed !== undefined) return opened.env !== this.#deployed.env()
    if (opened.program === program) return this.traits.python.isClass && opened.code.id !== code.id
    return opened.code.fingerprint !== code.fingerprint || !this.#host.isLive(opened.program)
  }

  /** Loads the code, and runs the `__init__` of a class. */
  async #prepare({ process }: Worker, call: Call, from: string): Promise<Failure | undefined> {
    const { isClass } = this.traits.python
    if (isClass && this.#opened !== undefined) return undefined
    const code = this.#codeId(call)
    const fetch = async () => (await this.#deployed?.pickle()) ?? call.pickle ?? (await this.#host.callers.fetch(from, call.code.offer))
    let outcome: Outcome | undefined = await process.load(call.code.title, code, fetch)
    if (isClass && outcome === undefined) {
      const stored = [...this.#fields].filter(([field]) => field.startsWith('s'))
      const fields = this.traits.fenced ? stored.map(([field]) => field.slice(1)) : undefined
      const contents = stored.map(([, content]) => [content])
      outcome = (await process.ask(`${call.code.title}.__init__`, { type: 'open', code, fields }, contents))[0]
    }
    if (outcome !== undefined && isFailure(outcome)) return outcome
    this.#opened = { program: call.program, code: call.code, env: this.#deployed?.env() }
    return undefined
  }

  /** Only an idle actor with `state` leaves its process to the next one, because a node may activate many of those in turn. */
  async #discardWorker(): Promise<void> {
    const worker = this.#worker
    this.#worker = undefined
    this.#opened = undefined
    if (worker === undefined) return
    const { process, owner } = worker
    const isReusable = this.traits.fenced && !this.#isRunning && this.services.devices.length === 0 && this.#isClosed
    if (isReusable) await process.ask('__del__', { type: 'close' })
    if (isReusable && (owner.kind !== 'program' || this.#host.isLive(owner.id))) return this.#host.pool.give(worker)
    process.kill()
    await process.ended
  }

  readonly #observer: Observer = {
    printed: ([stream, text]) => {
      const shown = this.#deployed?.hide(text) ?? text
      this.#printing?.add([stream, shown])
      // A program gets the output of its own calls.
      if (this.#deployed !== undefined || this.#printing === undefined || isTaskType(this.services.address.actor)) this.#log('info', shown)
    },
    changed: (names, contents) => {
      const before = this.#fields
      const contentOf = (name: string) => (contents.has(name) ? new Uint8Array(contents.get(name)!) : before.get(`s${name}`)!)
      this.#fields = new Map(names.map(name => [`s${name}`, contentOf(name)]))
    }
  }

  /** A task and a caller in another language learn of a failure from an error. A program gets it as a value, with its pickle. */
  #answer({ from }: Call, reply: Reply): unknown {
    const outcome = reply.outcomes[0]!
    if (from === 'program') return reply
    if (!isFailure(outcome)) return from === 'task' ? reply : decodeValue(outcome[0]!, 'result')
    const { error, raised } = outcome
    const hide = (text: string) => this.#deployed?.hide(text) ?? text
    this.#log('error', hide(raised?.traceback ?? error.message))
    const thrown = fromWireError({ ...error, message: hide(error.message) })
    if (raised === undefined) throw thrown
    const pickle = from === 'task' ? { pickle: Buffer.from(raised.pickle[0] ?? []).toString('base64') } : {}
    // An error has room for only 8 KiB of fields.
    throw shareDetails(Object.assign(thrown, { cause: { name: raised.type, ...pickle, traceback: hide(raised.traceback).slice(-4000) } }))
  }

  #log(level: 'info' | 'error', text: string): void {
    for (const line of text.split('\n')) if (line !== '') this.#host.log(formatAddress(this.services.address), level, line.slice(0, 2000))
  }

  #codeId({ code }: Call): string {
    return this.#deployed === undefined ? code.id : this.services.address.actor
  }

  #nameOf({ method, code }: Call): string {
    return this.traits.python.isClass ? `${code.title}.${method}` : code.title
  }
}
