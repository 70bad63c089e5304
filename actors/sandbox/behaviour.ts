import { CrashedError, fromWireError, OutcomeUnknownError, OverloadedError, UnreachableError } from '../../common/index.ts'
import { type Behaviour, type InstanceServices, noInput, type TurnInput } from '../activation/index.ts'
import { decodePayload, viewAsPayload } from '../payload.ts'
import { decodePatch, encodeState, mergePatches, type Patch, type PersistentState } from '../state/index.ts'
import { checkReply, checkUnknownPaths } from './checks.ts'
import type { OpenRequest, TurnRequest } from './messages.ts'
import type { Sandbox } from './sandbox.ts'
import { StateSize } from './state-size.ts'

const OPEN_TIMEOUT_MS = 30_000
const CLOSE_TIMEOUT_MS = 5000

export interface SandboxBehaviourInit {
  /** Returns the process of this bundle version, and starts it if necessary. */
  sandbox(): Promise<Sandbox>
  /** The actor's name in its code. */
  defined: string
  fenced: boolean
  runs: boolean
  services: InstanceServices
}

/** The node's side of an activation whose code runs in a sandbox process. It forwards turns and collects their state changes. */
export class SandboxBehaviour implements Behaviour {
  readonly #init: SandboxBehaviourInit
  #sandbox: Sandbox | undefined
  #id = 0
  #turns = 0
  #patch: Patch | undefined
  /** The error of an effect that the node refused during a turn. The process assumes that the effect succeeded. */
  #refused: Error | undefined
  readonly #size = new StateSize()
  /** The turns in progress, by their number. */
  readonly #inputs = new Map<number, TurnInput>()
  #isOpen = false

  constructor(init: SandboxBehaviourInit) {
    this.#init = init
  }

  async open(kept: PersistentState | undefined, timers: string[] = []): Promise<string[]> {
    this.#size.change({ set: [...(kept?.fields ?? [])], del: [] })
    const sandbox = await this.#init.sandbox()
    return await sandbox.admit(this.#size.bytes, () => this.#enter(sandbox, kept, timers))
  }

  async #enter(sandbox: Sandbox, kept: PersistentState | undefined, timers: string[]): Promise<string[]> {
    const { defined, fenced, services } = this.#init
    const { address, epoch, callable, logger, devices } = services
    this.#sandbox = sandbox
    this.#id = sandbox.enter({
      address,
      epoch,
      callable,
      logger,
      effect: (effect, patch) => {
        this.#changed(patch)
        services.effect(effect)
      },
      refused: error => {
        // The process's state now differs from the stored state, so a fenced actor must reload it. An overload concerns only timers and
        // events, of which the process has no copy.
        if (fenced && !(error instanceof OverloadedError)) services.effect({ type: 'lost', error })
        else if (this.#inputs.size > 0) this.#refused = error
      },
      give: async (turn, item) => (await this.#inputs.get(turn)?.give?.(item)) ?? false,
      began: turn => void this.#inputs.get(turn)?.execution?.begin(),
      lost: reason => this.#lost(reason),
      idle: () => {
        const since = services.eviction?.idleSince()
        return since === undefined ? undefined : { since, bytes: this.#size.bytes }
      },
      passivate: async () => await services.eviction?.passivate()
    })
    const request: OpenRequest = {
      id: this.#id,
      defined,
      address,
      epoch: epoch(),
      devices,
      timers,
      kept: kept === undefined ? undefined : encodeState(kept)
    }
    const unknownPaths = checkUnknownPaths(await sandbox.ask('open', request, OPEN_TIMEOUT_MS))
    this.#isOpen = true
    return unknownPaths
  }

  async turn(t: TurnInput): Promise<unknown> {
    const signal = t.signal()
    // The handler is notified only of an abort that happens after its turn was sent.
    signal.throwIfAborted()
    const sandbox = this.#sandbox!
    const turn = ++this.#turns
    const request: TurnRequest = {
      id: this.#id,
      turn: this.#id * 2 ** 32 + turn,
      method: t.method,
      argument: viewAsPayload(t.argument, `argument of ${t.method}`),
      from: t.from,
      caller: t.caller,
      chain: t.chain,
      deadline: t.deadline - performance.now(),
      executionMs: t.execution?.ms,
      trace: t.trace,
      timer: t.timer,
      input: t.input === noInput ? undefined : sandbox.offer(t.input, this.#id),
      streams: t.give !== undefined
    }
    this.#inputs.set(request.turn, t)
    // If the request fails, the process is gone or overloaded. The turn's own request reports the outcome.
    const cancel = () => void sandbox.ask('cancel', request.turn).catch(() => {})
    signal.addEventListener('abort', cancel, { once: true })
    try {
      const { value, error } = checkReply(await sandbox.ask('turn', request))
      const refused = this.#refused
      this.#refused = undefined
      if (error !== undefined) throw fromWireError(error)
      if (refused !== undefined)
        throw new OutcomeUnknownError(`${t.method} was executed, but one of its effects failed: ${refused.message}`)
      if (value === undefined || t.reply === 'bytes') return value
      return decodePayload(value, `result of ${t.method}`)
    } finally {
      if (request.input !== undefined) sandbox.withdraw(request.input)
      this.#inputs.delete(request.turn)
    }
  }

  patch(): Patch | undefined {
    const patch = this.#patch
    this.#patch = undefined
    return patch
  }

  run(): Promise<void> | undefined {
    if (!this.#init.runs) return undefined
    return this.#sandbox!.ask('run', this.#id) as Promise<void>
  }

  async stop(): Promise<void> {
    // There is no deadline, because the loop may be waiting for a turn. Its last changes arrive before the reply.
    await this.#sandbox?.ask('stop', this.#id)
  }

  async close(killed = false): Promise<void> {
    const sandbox = this.#sandbox
    if (sandbox === undefined) return
    this.#sandbox = undefined
    try {
      if (sandbox.pid !== undefined) await sandbox.ask(killed ? 'kill' : 'close', this.#id, CLOSE_TIMEOUT_MS)
    } finally {
      sandbox.leave(this.#id)
    }
  }

  #changed(patch: Uint8Array | undefined): void {
    if (patch === undefined) return
    const decoded = decodePatch(patch)
    this.#size.change(decoded)
    this.#patch = mergePatches(this.#patch, decoded)
  }

  /** The process has exited. A busy actor may have caused that and counts as crashed. An idle one is simply activated again. */
  #lost(cause: string): void {
    this.#sandbox = undefined
    const reason = this.#isOpen ? cause : `while ${this.#init.services.address.actor} loaded its state or ran create, ${cause}`
    const error = this.#inputs.size > 0 || this.#init.runs ? new CrashedError(reason) : new UnreachableError(reason)
    this.#init.services.effect({ type: 'lost', error })
  }
}
