import {
  AbortedError,
  DeadlineError,
  type GradmeshError,
  InvalidParametersError,
  invariant,
  type Logger,
  NoQuorumError,
  OverloadedError,
  oneAtATime,
  ownCopy,
  silentLogger,
  Timers,
  TooLargeError,
  UnreachableError
} from '../../common/index.ts'
import { decodeAgreement, decodeRegister, encodeAgreement, encodeRegister } from './codec.ts'
import { agreementStep, createAgreementState } from './core.ts'
import { MAX_KEY_BYTES, MAX_PROPOSALS, MAX_REPORT_BYTES, MAX_VALUE_BYTES, MAX_VOTERS } from './limits.ts'
import type { AgreementOptions, AgreementPorts, LearnOptions, ProposeOptions, ProposeResult, Reporter } from './options.ts'
import { type AgreementEffect, type AgreementEvent, type AgreementState, type Decision, majority, type Register } from './state.ts'

type Outcome = Extract<AgreementEffect, { type: 'done' }>

interface Call {
  key: string
  options?: ProposeOptions
  resolve(outcome: Outcome): void
  reject(error: unknown): void
}

/** Decides one value per key by running the Paxos state machine and executing its effects. See docs/internals/consensus.md. */
export class Agreement {
  readonly self: string
  readonly #ports: AgreementPorts
  readonly #logger: Logger
  readonly #state: AgreementState
  readonly #reporters = new Map<string, Reporter>()
  readonly #reportTimeout: number
  readonly #listeners = new Set<(key: string, decision: Decision) => void>()
  readonly #timers: Timers
  /** The last write of each key. Writes to one key run in order. */
  readonly #writes = new Map<string, Promise<void>>()
  /** Keys whose last write failed. */
  readonly #unwritten = new Set<string>()
  readonly #calls = new Map<string, Call>()
  #nextCall = 1
  #stopped = false

  constructor(options: AgreementOptions, registers: Iterable<[string, Register]>) {
    this.self = options.self
    this.#ports = options.ports
    this.#timers = new Timers(options.ports.clock, id => this.#step({ type: 'timer', id }))
    this.#logger = options.logger ?? silentLogger
    this.#reportTimeout = options.reportTimeout ?? 10_000
    if (options.onReport !== undefined) this.#reporters.set('', options.onReport)
    this.#state = createAgreementState({ self: options.self, registers, resend: options.resend })
  }

  /** Uses `reporter` for keys that start with `prefix`. The longest matching prefix wins. @returns a function that unregisters it */
  registerReporter(prefix: string, reporter: Reporter): () => void {
    if (this.#reporters.has(prefix))
      throw new InvalidParametersError(`a reporter for the prefix '${prefix}' is already registered; unregister it first`)
    this.#reporters.set(prefix, reporter)
    return () => {
      if (this.#reporters.get(prefix) === reporter) this.#reporters.delete(prefix)
    }
  }

  /**
   * Handles a message from the admitted peer `from`.
   *
   * @throws MalformedError when it is not an agreement message
   */
  receive(from: string, bytes: Uint8Array): void {
    this.#step({ type: 'message', from, message: decodeAgreement(bytes) })
  }

  /**
   * Runs Paxos until `key` is decided. The decision is the value from `choose`, or the value of a competing proposer.
   *
   * @throws NoQuorumError that names the voters that did not answer by the deadline
   * @throws DeadlineError if enough voters answered but no attempt succeeded
   * @throws InvalidParametersError if the voters have voted on this key in another group, or if an option is invalid
   * @throws AbortedError if the signal is aborted; a value that was already sent may still be decided
   */
  async propose(key: string, options: ProposeOptions): Promise<ProposeResult> {
    checkKey(key)
    const voters = checkVoters(key, options.voters)
    if (!voters.includes(this.self) && options.outsider !== true) {
      throw new InvalidParametersError(`this node is not a voter of register '${key}'; propose from a voter, or pass outsider: true`)
    }
    const quorum = options.quorum ?? majority(voters.length)
    if (!(Number.isInteger(quorum) && quorum >= 1 && quorum <= voters.length)) {
      throw new InvalidParametersError(
        `invalid quorum ${quorum} for register '${key}'; give 1 to ${voters.length}, the number of its voters`
      )
    }
    const { learners = [], grace = 300, deadline = Number.POSITIVE_INFINITY } = options
    const outcome = await this.#call(key, options.signal, options, id => ({
      type: 'propose',
      id,
      key,
      voters,
      group: options.group,
      learners,
      quorum,
      grace,
      deadline
    }))
    invariant(outcome.decision !== undefined, 'a proposal only succeeds with a decision')
    return { ...outcome.decision, reports: outcome.reports, mine: outcome.mine }
  }

  /** Returns the decision for `key` if this node knows it. */
  decided(key: string): Decision | undefined {
    return this.#state.registers.get(key)?.decision
  }

  /** Returns the keys of all registers on this node. */
  keys(): string[] {
    return [...this.#state.registers.keys()]
  }

  /** Yields the key and the encoded form of each register on this node, for {@link merge} on another one. */
  *registers(): Generator<[key: string, register: Uint8Array]> {
    for (const key of this.keys()) {
      const register = this.#state.registers.get(key)
      if (register !== undefined) yield [key, encodeRegister(register)]
    }
  }

  /**
   * Takes over what is newer in another node's register, and resolves when that is on disk.
   *
   * @throws MalformedError or VersionError if the register cannot be read, UnreachableError if it cannot be stored
   */
  async merge(key: string, register: Uint8Array): Promise<void> {
    this.#step({ type: 'merge', key, register: decodeRegister(key, register) })
    const merged = this.#state.registers.get(key)
    // A decision that is known in memory is not written again by itself.
    if (merged !== undefined && this.#unwritten.has(key)) this.#write(key, () => this.#ports.store.persist(key, encodeRegister(merged)))
    await this.#writes.get(key)
    if (merged !== undefined && this.#unwritten.has(key))
      throw new UnreachableError(`register '${key}' cannot be written to the state folder`)
  }

  /** Stops or resumes promising and voting. The node still proposes, and still answers with the decisions that it knows. */
  abstain(abstains: boolean): void {
    this.#step({ type: 'abstain', abstains })
  }

  /**
   * Asks the voters of `key` for its decision.
   *
   * @returns undefined if a majority of the voters knows of no decision, which does not prove that there is none
   * @throws NoQuorumError naming the voters that did not answer by the deadline
   */
  async learn(key: string, voters: string[], options: LearnOptions = {}): Promise<Decision | undefined> {
    checkKey(key)
    const given = checkVoters(key, voters)
    const wait = options.wait ?? false
    const deadline = options.deadline ?? (wait ? Number.POSITIVE_INFINITY : 5000)
    const outcome = await this.#call(key, options.signal, undefined, id => ({ type: 'learn', id, key, voters: given, wait, deadline }))
    return outcome.decision
  }

  /** Calls `listener` when this node first learns a decision. @returns a function that unsubscribes */
  onDecided(listener: (key: string, decision: Decision) => void): () => void {
    this.#listeners.add(listener)
    return () => this.#listeners.delete(listener)
  }

  /** Deletes a register. This is only safe if no node will ever propose or query the key again. */
  forget(key: string): void {
    this.#step({ type: 'forget', key })
  }

  /**
   * Declares that keys with this prefix that end in a number are decided in order, such as `job/7/1` and then `job/7/2`. A decided key then
   * implies that all earlier ones are decided. Call it before this node receives a message about any of these keys.
   */
  registerSeries(prefix: string): void {
    this.#step({ type: 'series', prefix })
  }

  /**
   * Deletes the registers of a series that are more than `keep` before `key`, whose decision this node must know. From then on, even after
   * a restart, it answers requests for them with the latest decision of the series and never votes on them.
   */
  async forgetPast(key: string, keep: number): Promise<void> {
    // The decision must be on disk first. After a restart, it is all that keeps this node from voting on the deleted keys.
    await this.#writes.get(key)
    if (!this.#unwritten.has(key)) this.#step({ type: 'forgetPast', key, keep })
  }

  /** Rejects all pending calls with AbortedError and stops handling messages. Resolves when the last write has finished. */
  async stop(): Promise<void> {
    this.#stopped = true
    this.#timers.clear()
    for (const [id, call] of this.#calls) {
      this.#calls.delete(id)
      call.reject(new AbortedError(`register '${call.key}': this node stopped`))
    }
    await Promise.allSettled(this.#writes.values())
  }

  async #call(
    key: string,
    signal: AbortSignal | undefined,
    options: ProposeOptions | undefined,
    event: (id: string) => AgreementEvent
  ): Promise<Outcome> {
    const aborted = () => new AbortedError(`register '${key}': the caller's signal was aborted`)
    if (this.#stopped || signal?.aborted === true) throw aborted()
    if (this.#calls.size >= MAX_PROPOSALS) {
      throw new OverloadedError(`register '${key}': ${MAX_PROPOSALS} proposals and queries are already running; try again later`)
    }
    const id = `call-${this.#nextCall++}`
    const { promise, resolve, reject } = Promise.withResolvers<Outcome>()
    const onAbort = () => this.#abandon(id, aborted())
    signal?.addEventListener('abort', onAbort, { once: true })
    this.#calls.set(id, { key, options, resolve, reject })
    this.#step(event(id))
    return await promise.finally(() => signal?.removeEventListener('abort', onAbort))
  }

  #abandon(id: string, error: unknown): void {
    const call = this.#take(id)
    if (call === undefined) return
    this.#step({ type: 'abort', id })
    call.reject(error)
  }

  /** Runs an event. If a listener calls back into this object, the new event is queued until the current one has finished. */
  readonly #step = oneAtATime<AgreementEvent>(event => {
    if (this.#stopped) return
    const { clock, random } = this.#ports
    for (const effect of agreementStep(this.#state, event, { now: clock.now(), random })) this.#execute(effect)
  })

  #execute(effect: AgreementEffect): void {
    switch (effect.type) {
      case 'send':
        this.#ports.send(effect.to, encodeAgreement(effect.message))
        break
      case 'setTimer':
      case 'cancelTimer':
        this.#timers.apply(effect)
        break
      case 'persist': {
        const bytes = encodeRegister(effect.value)
        this.#write(effect.key, () => this.#ports.store.persist(effect.key, bytes), effect.id)
        break
      }
      case 'erase':
        this.#write(effect.key, async () => this.#ports.store.remove?.(effect.key))
        break
      case 'report':
        void this.#report(effect.id, effect.key)
        break
      case 'view': {
        const alive = this.#calls.get(effect.id)?.options?.alive
        if (alive !== undefined) this.#step({ type: 'view', id: effect.id, alive: alive() })
        break
      }
      case 'choose':
        void this.#choose(effect)
        break
      case 'decided':
        this.#notify(effect.key, effect.decision)
        break
      case 'done':
        this.#take(effect.id)?.resolve(effect)
        break
      case 'failed': {
        const call = this.#take(effect.id)
        call?.reject(failure(call.key, effect))
        break
      }
      case 'conflict':
        this.#logger.error('a register was decided twice, by forced quorums on both sides of a partition; the first decision is kept', {
          key: effect.key
        })
        break
    }
  }

  #take(id: string): Call | undefined {
    const call = this.#calls.get(id)
    this.#calls.delete(id)
    return call
  }

  #write(key: string, write: () => Promise<void>, id?: string): void {
    const before = this.#writes.get(key) ?? Promise.resolve()
    const done = before
      .then(write)
      .then(() => {
        this.#unwritten.delete(key)
        if (id !== undefined) this.#step({ type: 'persisted', id })
      })
      .catch(error => {
        this.#unwritten.add(key)
        this.#logger.error('a register could not be stored, so this node does not reply for it', { key, error: String(error) })
        if (id !== undefined) this.#step({ type: 'unpersisted', id })
      })
      .then(() => {
        if (this.#writes.get(key) === done) this.#writes.delete(key)
      })
    this.#writes.set(key, done)
  }

  async #report(id: string, key: string): Promise<void> {
    let report: Uint8Array | undefined
    let cancel = () => {}
    try {
      const late = new Promise<never>((_, reject) => {
        cancel = this.#ports.clock.setTimer(this.#reportTimeout, () =>
          reject(new DeadlineError(`no report after ${this.#reportTimeout} ms`))
        )
      })
      report = await Promise.race([this.#reporterOf(key)?.(key) ?? new Uint8Array(0), late])
      if (report.length > MAX_REPORT_BYTES)
        throw new TooLargeError(`the report has ${report.length} bytes; the limit is ${MAX_REPORT_BYTES}`)
    } catch (error) {
      report = undefined
      this.#logger.warn('the application gave no report, so this node makes no promise', { key, error: String(error) })
    } finally {
      cancel()
    }
    this.#step({ type: 'reported', id, report })
  }

  #reporterOf(key: string): Reporter | undefined {
    let best: string | undefined
    for (const prefix of this.#reporters.keys()) {
      if (key.startsWith(prefix) && (best === undefined || prefix.length > best.length)) best = prefix
    }
    return best === undefined ? undefined : this.#reporters.get(best)
  }

  async #choose(effect: Extract<AgreementEffect, { type: 'choose' }>): Promise<void> {
    const call = this.#calls.get(effect.id)
    if (call?.options === undefined) return
    try {
      const value = await call.options.choose(effect.reports)
      if (value.length > MAX_VALUE_BYTES) {
        throw new TooLargeError(`the value for register '${call.key}' has ${value.length} bytes; the limit is ${MAX_VALUE_BYTES}`)
      }
      this.#step({ type: 'chosen', id: effect.id, ballot: effect.ballot, value: ownCopy(value) })
    } catch (error) {
      this.#abandon(effect.id, error)
    }
  }

  #notify(key: string, decision: Decision): void {
    for (const listener of this.#listeners) {
      try {
        listener(key, decision)
      } catch (error) {
        this.#logger.error('a decision listener failed', { key, error: String(error) })
      }
    }
  }
}

/**
 * Creates the consensus service of a node and loads the registers that its earlier runs stored.
 *
 * @throws VersionError or MalformedError if a stored register cannot be read
 */
export async function createAgreement(options: AgreementOptions): Promise<Agreement> {
  const stored = await options.ports.store.load()
  return new Agreement(
    options,
    Array.from(stored, ([key, bytes]) => [key, decodeRegister(key, bytes)] as [string, Register])
  )
}

function failure(key: string, effect: Extract<AgreementEffect, { type: 'failed' }>): GradmeshError {
  const missing = effect.missing.join(', ')
  switch (effect.reason) {
    case 'no-quorum':
      return new NoQuorumError(
        `register '${key}': ${effect.answered.length} of ${effect.answered.length + effect.missing.length} voters answered, too few to decide; bring back ${missing}`
      )
    case 'deadline':
      return new DeadlineError(`register '${key}' was not decided by the deadline, although enough voters answered; try again`)
    case 'voters':
      return new InvalidParametersError(`register '${key}': ${missing} voted on it with other voters; read the voters from the last record`)
    case 'full':
      return new OverloadedError(`register '${key}': the register store is full on ${missing}; forget old registers there`)
  }
}

function checkKey(key: string): void {
  const size = Buffer.byteLength(key)
  if (size < 1 || size > MAX_KEY_BYTES) throw new InvalidParametersError(`the register key has ${size} bytes; give 1 to ${MAX_KEY_BYTES}`)
}

function checkVoters(key: string, voters: string[]): string[] {
  const unique = [...new Set(voters)]
  if (unique.length === 0 || unique.length > MAX_VOTERS) {
    throw new InvalidParametersError(`register '${key}' has ${unique.length} voters: give 1 to ${MAX_VOTERS}`)
  }
  return unique
}
