import { InvalidParametersError, silentLogger, UnreachableError } from '../common/index.ts'
import type { Activations, IncomingCall, Kind, RuntimeContext } from './activation/index.ts'
import { type Address, formatAddress } from './address.ts'
import { type Callable, Elsewhere, ERASE, GET_STATE, KILL, SET_STATE } from './calls/index.ts'
import type { Fenced } from './fenced/index.ts'
import type { Places } from './placement/index.ts'
import type { Processes } from './process/index.ts'
import {
  applyPatch,
  decodeFields,
  decodeState,
  encodeState,
  fieldsOf,
  isTimer,
  listTimers,
  MAX_ENCODED_STATE,
  type Patch,
  type PersistentState,
  splitTimers
} from './state/index.ts'
import { chunksOf, readAll } from './transfer.ts'
import { encodeValue } from './values.ts'

/** An operation may have to end an activation, take over ownership and transfer a large state. */
const TIMEOUT_MS = 60_000
const KILL_TIMEOUT_MS = 20_000
const KILL_REASON = 'it was killed by mesh kill'

/** An actor's persistent state as it is stored: no schema or migration has been applied. */
export interface StoredState {
  /** The version of the schema that wrote the state; null if the actor has no stored state. */
  version: number | null
  /** null if the actor has no stored state. */
  state: unknown
  /** Pending timers. `due` is in milliseconds since 1970. */
  timers: { name: string; call: string; due: number }[]
}

export interface SetStateOptions {
  /** The version of the schema that the new state follows. It is required if the stored state and the code have different versions. */
  version?: number | undefined
  signal?: AbortSignal | undefined
}

export interface SetStateResult {
  /** The version under which the state was stored. */
  version: number
  /** Paths of fields in the new state that the schema does not know. They are stored all the same. */
  unknownFields: string[]
}

export interface AdministrationInit extends RuntimeContext {
  router: Callable
  places: Places
  activations: Activations
  processes: Processes
  fenced: Fenced
  /** Returns the error for an actor whose code this node does not have. */
  missing(actor: string): Error
}

/** Whether a method is one of the operator's commands. */
export function isAdministration(method: string): boolean {
  return method === KILL || method === ERASE || method === GET_STATE || method === SET_STATE
}

/**
 * The operator's commands for one actor: read, replace or erase its state, and kill its activation.
 *
 * They are routed like calls, but they bypass the mailbox and run no handler. They therefore work on an actor that is stuck in a turn,
 * and on one whose stored state prevents it from being activated. States travel in chunks because they can be larger than a message.
 */
export class Administration {
  readonly #init: AdministrationInit

  constructor(init: AdministrationInit) {
    this.#init = init
  }

  /** Deletes an actor's state and timers, wherever it lives, without activating it. @returns false if it had neither */
  async erase(target: Address): Promise<boolean> {
    return (await this.#init.router.call(target, ERASE, null, { idempotent: true, deadline: TIMEOUT_MS })) === true
  }

  async getState(target: Address, { signal }: { signal?: AbortSignal | undefined } = {}): Promise<StoredState> {
    const chunks = this.#init.router.stream(target, GET_STATE, null, { deadline: TIMEOUT_MS, signal })
    const { state, timers } = splitTimers(await receiveState(chunks))
    return { version: state?.version ?? null, state: state === undefined ? null : decodeFields(state).value, timers: listTimers(timers) }
  }

  async setState(target: Address, state: unknown, { version, signal }: SetStateOptions = {}): Promise<SetStateResult> {
    if (version !== undefined && !(Number.isSafeInteger(version) && version >= 1)) {
      throw new InvalidParametersError(`the state version must be a positive integer, not ${String(version).slice(0, 40)}`)
    }
    const input = stateChunks({ version: 1, fields: fieldsOf(state) })
    const options = { input, deadline: TIMEOUT_MS, signal }
    return (await this.#init.router.call(target, SET_STATE, version ?? null, options)) as SetStateResult
  }

  /**
   * Asks every member, because an activation may be pinned to any node, or be stuck while it moves to another one.
   *
   * @returns the peer ids of the nodes on which an activation was killed
   */
  async kill(target: Address, { signal }: { signal?: AbortSignal | undefined } = {}): Promise<string[]> {
    const { mesh, router } = this.#init
    const nodes = mesh.alive()
    const options = { deadline: KILL_TIMEOUT_MS, signal }
    const answers = await Promise.allSettled(nodes.map(node => router.call({ ...target, node }, KILL, null, options)))
    const killed = nodes.filter((_, i) => answers[i]?.status === 'fulfilled' && answers[i].value === true)
    const failed = answers.findIndex(answer => answer.status === 'rejected')
    if (killed.length > 0 || failed < 0 || signal?.aborted) return killed
    const { message } = (answers[failed] as PromiseRejectedResult).reason as Error
    throw new UnreachableError(
      `no activation of ${formatAddress(target)} was killed, but ${mesh.hostName(nodes[failed]!)} may have one: ${message}`
    )
  }

  /** Executes a call for which {@link isAdministration} is true. */
  answer(target: Address, call: IncomingCall, choice: number): Promise<unknown> {
    const reply = (value: unknown) => (call.reply === 'bytes' ? encodeValue(value, 'result') : value)
    switch (call.method) {
      case KILL:
        return this.#killHere(formatAddress(target)).then(reply)
      case ERASE:
        return this.#eraseHere(target, choice).then(reply)
      case GET_STATE:
        return this.#read(target, choice).then(state => ({ stream: encoded(stateChunks(state)) }))
      default:
        return this.#setHere(target, call, choice).then(reply)
    }
  }

  async #killHere(name: string): Promise<boolean> {
    return this.#init.processes.kill(name, KILL_REASON) || (await this.#init.activations.kill(name, KILL_REASON))
  }

  async #eraseHere(target: Address, choice: number): Promise<boolean> {
    let existed = false
    await this.#edit(target, choice, 'erase', stored => {
      const del = [...(stored?.fields.keys() ?? [])]
      existed = del.length > 0
      return { version: 1, set: [], del }
    })
    return existed
  }

  async #read(target: Address, choice: number): Promise<PersistentState | undefined> {
    const { activations } = this.#init
    const name = formatAddress(target)
    for (let activation = activations.get(name); activation !== undefined; activation = activations.get(name)) {
      if (activation.active) return await activation.committed()
      // An activation that cannot start reports that to its callers, and is then removed.
      await activation.created.catch(() => {})
      await new Promise(resolve => setImmediate(resolve))
    }
    let state: PersistentState | undefined
    await this.#edit(target, choice, 'read', stored => {
      state = stored
      return undefined
    })
    return state
  }

  async #setHere(target: Address, call: IncomingCall, choice: number): Promise<SetStateResult> {
    const name = formatAddress(target)
    const kind = this.#locate(target, choice)
    if (kind === undefined) throw this.#init.missing(target.actor)
    if (kind.stateVersion === undefined) throw new InvalidParametersError(`${target.actor} has no persistent state to set`)
    // The input can be read only once, so anything that may redirect the call to another node comes first.
    const { state: stored } = splitTimers(await this.#read(target, choice))
    const { state: given } = splitTimers(call.input && (await receiveState(call.input)))
    if (typeof call.argument !== 'number' && stored !== undefined && stored.version !== kind.stateVersion) {
      throw new InvalidParametersError(
        `the stored state of ${name} has version ${stored.version} and its code has version ${kind.stateVersion}; ` +
          'say which one the new state follows with --state-version'
      )
    }
    const version = typeof call.argument === 'number' ? call.argument : kind.stateVersion
    if (version > kind.stateVersion) {
      throw new InvalidParametersError(`the new state has version ${version}, but the code of ${name} has version ${kind.stateVersion}`)
    }
    const fields = given?.fields ?? new Map<string, Uint8Array>()
    const unknownFields = await this.#validate(target, kind, { version, fields })
    // A field that neither the schema nor the stored state has is most likely a typo, which would reset the intended field.
    const added = Object.keys(Object(decodeFields({ version, fields }).value)).filter(field => !stored?.fields.has(`s${field}`))
    const typo = added.find(field => unknownFields.includes(field))
    if (typo !== undefined)
      throw new InvalidParametersError(`the schema of ${name} has no field ${JSON.stringify(typo)}; the state was not changed`)
    await this.#edit(target, choice, 'replace', current => ({
      version,
      set: [...fields],
      del: [...(current?.fields.keys() ?? [])].filter(field => !isTimer(field))
    }))
    if (kind.traits.runs) this.#init.wake(name)
    return { version, unknownFields }
  }

  /** Loads a state as an activation would, and discards the result. Returns the paths of fields that the schema does not know. */
  async #validate(address: Address, kind: Kind, state: PersistentState): Promise<string[]> {
    const services = { address, epoch: () => 0, logger: silentLogger, callable: this.#init.router, devices: [], effect: () => {} }
    const behaviour = kind.behaviour(services)
    try {
      return await behaviour.open(state)
    } catch (error) {
      throw error instanceof InvalidParametersError ? new InvalidParametersError(`${error.message}; the state was not changed`) : error
    } finally {
      await behaviour.close()
    }
  }

  /** Applies `change` to the stored state while the actor has no activation. */
  async #edit(
    target: Address,
    choice: number,
    mode: 'read' | 'replace' | 'erase',
    change: (stored: PersistentState | undefined) => Patch | undefined
  ): Promise<void> {
    const { activations, fenced } = this.#init
    const name = formatAddress(target)
    const kind = this.#locate(target, choice)
    const soft = kind === undefined ? fenced.record(name) === undefined : !kind.fenced
    await activations.exclusive(target, { stop: mode !== 'read', soft, choice }, async stored => {
      if (!soft) {
        await fenced.edit(name, kind, mode === 'erase', change)
        return undefined
      }
      // The state of an undeployed actor can be read and erased, but an unknown name without state is a mistake.
      if (kind === undefined && stored === undefined) throw this.#init.missing(target.actor)
      const patch = change(stored)
      if (patch === undefined) return stored
      const state = { version: patch.version, fields: new Map(stored?.fields) }
      applyPatch(state, patch)
      return mode === 'erase' ? undefined : state
    })
  }

  /** Returns the actor's kind, if this node has its code. @throws Elsewhere if the actor belongs on another node */
  #locate(target: Address, choice: number): Kind | undefined {
    const { mesh, places, activations } = this.#init
    const kind = this.#init.kind(target.actor)
    const owner = activations.get(formatAddress(target)) === undefined ? places.where(target, kind, choice) : mesh.peer
    if (owner !== mesh.peer) throw new Elsewhere(owner)
    return kind
  }
}

function stateChunks(state: PersistentState | undefined): AsyncGenerator<Uint8Array> {
  return chunksOf(state === undefined ? new Uint8Array(0) : encodeState(state))
}

async function* encoded(chunks: AsyncIterable<Uint8Array>): AsyncGenerator<Uint8Array> {
  for await (const chunk of chunks) yield encodeValue(chunk, 'chunk of a state')
}

/** @throws MalformedError, TooLargeError */
async function receiveState(chunks: AsyncIterable<unknown>): Promise<PersistentState | undefined> {
  const bytes = await readAll(chunks, 'the encoded state of an actor', MAX_ENCODED_STATE)
  return bytes.length === 0 ? undefined : decodeState(bytes)
}
