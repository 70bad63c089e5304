import { AdmissionError, type Clock, type Logger } from '../common/index.ts'
import { ClockSkewError, DuplicateError, otherMesh, ReleaseError, retiredKeyMessage } from './admission/index.ts'
import type { Host } from './host.ts'

const REPEAT_MS = 60_000
const OTHER_MESH_REPEAT_MS = 3_600_000
/** A problem is dropped if it has not recurred for this long. A refused peer is dialed again within two minutes. */
const PROBLEM_LIFETIME_MS = 300_000
const MAX_ENTRIES = 256

export interface RefusalsInit {
  host: Host
  logger: Logger
  clock: Clock
  /** Whether this node has yet to reach its mesh. While it has not, every refusal by another node may be the reason. */
  isWaiting(): boolean
  /** Called with the name of another mesh whose node this one has dialed. */
  onOtherMesh(mesh: string): void
}

/** Logs why connections were refused, without repeating itself, and keeps the problems that an operator has to fix. */
export class Refusals {
  readonly #init: RefusalsInit
  /** When each kind of message was last logged. */
  readonly #logged = new Map<string, number>()
  readonly #problems = new Map<string, { message: string; time: number; onlyWhileWaiting: boolean }>()

  constructor(init: RefusalsInit) {
    this.#init = init
    init.host.onRefused((peer, error, direction) => {
      // Duplicates are reported to all members instead.
      if (error instanceof DuplicateError) return
      // Nodes with the same retired key admit each other, so such a node need not be waiting.
      if (error instanceof ClockSkewError || error instanceof ReleaseError || this.#isAboutOwnKey(error.message))
        this.#incompatible(peer, error)
      else if (direction === 'inbound') this.#refusedInbound(peer, error)
      else this.#refusedOutbound(peer, error)
    })
    init.host.onPeer((peer, connected) => connected && this.#problems.delete(peer))
  }

  /** Returns the current problems, one line each. */
  problems(): string[] {
    const { clock, isWaiting } = this.#init
    return [...this.#problems.values()]
      .filter(({ time, onlyWhileWaiting }) => clock.now() - time < PROBLEM_LIFETIME_MS && (!onlyWhileWaiting || isWaiting()))
      .map(({ message }) => message)
  }

  /** Whether a member has recently refused this node because its shared key has been replaced. */
  hasRetiredKey(): boolean {
    return this.problems().some(message => this.#isAboutOwnKey(message))
  }

  #isAboutOwnKey(message: string): boolean {
    return message.endsWith(retiredKeyMessage(this.#init.host.peer))
  }

  /** Reports a peer that cannot work with this node until an operator corrects a clock, upgrades a node or replaces its key. */
  #incompatible(peer: string, error: Error): void {
    // A joiner with an invite fails with this error, which is printed then.
    if (this.#init.host.authority.chain() === undefined) return
    this.#addProblem(peer, error.message, false)
    this.#log(`incompatible ${peer}`, error.message, PROBLEM_LIFETIME_MS)
  }

  #refusedInbound(peer: string, error: Error): void {
    const line = `refused ${peer}: ${error.message}`
    // The nodes of another mesh on the network dial again and again. One line covers all of them.
    const foreign = /^mesh \w+ was asked for/.exec(error.message)?.[0]
    this.#log(foreign ?? line, line, foreign === undefined ? REPEAT_MS : OTHER_MESH_REPEAT_MS)
  }

  #refusedOutbound(peer: string, error: Error): void {
    const { host, isWaiting, onOtherMesh } = this.#init
    const other = otherMesh(error)
    if (other !== undefined) onOtherMesh(other)
    if (!(error instanceof AdmissionError) || !isWaiting()) return
    const message =
      other === undefined
        ? error.message
        : `${peer} belongs to mesh ${other}, not to mesh ${host.authority.mesh}; to join it, use its key or an invite from it`
    this.#addProblem(peer, message, true)
    this.#log(other ?? message, message, other === undefined ? REPEAT_MS : OTHER_MESH_REPEAT_MS)
  }

  #addProblem(peer: string, message: string, onlyWhileWaiting: boolean): void {
    if (this.#problems.size >= MAX_ENTRIES) this.#problems.clear()
    this.#problems.set(peer, { message, time: this.#init.clock.now(), onlyWhileWaiting })
  }

  #log(key: string, message: string, repeatMs: number): void {
    const now = this.#init.clock.now()
    if (now - (this.#logged.get(key) ?? Number.NEGATIVE_INFINITY) < repeatMs) return
    if (this.#logged.size >= MAX_ENTRIES) this.#logged.clear()
    this.#logged.set(key, now)
    this.#init.logger.warn(message)
  }
}
