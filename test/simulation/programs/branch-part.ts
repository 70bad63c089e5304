import {
  afterGivingWay,
  meetingOf,
  nextMove,
  ON_TRUNK,
  outranks,
  overruling,
  raised,
  rivalsOf,
  type Standing,
  stepToCopy,
  withFork
} from '../../../jobs/coordinator/branches-core.ts'
import { branchOf, type Fork, type GroupRecord, type Parting, partingOf } from '../../../jobs/records.ts'
import type { Host } from '../../../mesh/simulation/index.ts'

export const STANDING_KEY = 'standing'

export interface StandingMessage {
  kind: 'standing'
  sequence: number
  standing: Standing
}

/** What a node has of its branch. It answers a `copy request` with that. */
export interface Copy {
  kind: 'copy'
  branch: string
  state: number[]
  group: GroupRecord | undefined
}

/** The part of a simulated node that follows a job's branches. Like records, standings are stored, and arrive late or not at all. */
export class BranchPart {
  readonly #host: Host
  readonly #others = new Map<string, StandingMessage>()
  #own: StandingMessage
  /** The version on disk, which is the one that other nodes get. */
  #stored: StandingMessage
  #meeting = ''
  /** The last answer in the present meeting. */
  #incoming: Copy | undefined
  /** The copy for which this node has given up its last branch. */
  copied: Copy | undefined

  constructor(host: Host) {
    this.#host = host
    const stored = new Map(host.entries()).get(STANDING_KEY) as StandingMessage | undefined
    this.#own = stored ?? { kind: 'standing', sequence: 0, standing: ON_TRUNK }
    this.#stored = this.#own
  }

  get lineage(): Fork[] {
    return this.#own.standing.lineage
  }

  isOnBranch(node: string): boolean {
    return branchOf(this.#standingOf(node).lineage) === branchOf(this.lineage)
  }

  receive(from: string, message: StandingMessage | Copy): void {
    if (message.kind === 'copy') this.#incoming = message
    else if (message.sequence > (this.#others.get(from)?.sequence ?? 0)) this.#others.set(from, message)
  }

  open(fork: Omit<Fork, 'id' | 'parent'>): void {
    const standing = withFork(this.#own.standing, { ...fork, id: String(1 + this.#host.random.int(2 ** 30)) })
    if (standing === undefined) return
    this.#publish(standing)
    this.#host.observe('fork', { ...standing.lineage.at(-1) })
  }

  /** Gossips, and compares the branches of the live nodes. If this node gives way, it returns where the two histories part. */
  tick(alive: Iterable<string>, step: number, needsCopy: (parting: Parting) => boolean): Parting | undefined {
    if (this.#own.sequence + this.#others.size === 0) return undefined
    const others = [...alive].filter(node => node !== this.#host.name)
    for (const node of others) if (this.#host.random.float() < 0.1) this.#host.send(node, this.#stored)
    const rivals = rivalsOf(this.#own.standing, new Map(others.map(node => [node, this.#standingOf(node)])))
    if (rivals.length > 0 && meetingOf(rivals) !== this.#meeting) this.#publish(raised(this.#own.standing, step))
    if (meetingOf(rivals) !== this.#meeting) this.#incoming = undefined
    this.#meeting = meetingOf(rivals)
    const [own, best] = [this.#own.standing, rivals[0]?.[1]]
    if (best === undefined || !outranks(best, own)) return undefined
    const parting = partingOf(own.lineage, best.lineage)
    if (needsCopy(parting) && !this.#hasCopy(...rivals[0]!, step)) return undefined
    this.copied = needsCopy(parting) ? this.#incoming : undefined
    this.#publish(afterGivingWay(own, best))
    return parting
  }

  #hasCopy(node: string, winner: Standing, step: number): boolean {
    if (this.#incoming?.branch !== branchOf(winner.lineage)) {
      this.#host.send(node, { kind: 'copy request' })
      return false
    }
    const [own, held] = [this.#own.standing, this.#incoming.state.length]
    if (nextMove(stepToCopy(own, winner, step), { held, saved: held, isSaving: false }) === 'copy') return true
    this.#publish(overruling(own, winner))
    this.#incoming = undefined
    return false
  }

  #standingOf(node: string): Standing {
    return (node === this.#host.name ? this.#own : this.#others.get(node))?.standing ?? ON_TRUNK
  }

  #publish(standing: Standing): void {
    const message: StandingMessage = { kind: 'standing', sequence: this.#own.sequence + 1, standing }
    this.#own = message
    this.#host.write(STANDING_KEY, message, () => {
      this.#stored = message
    })
  }
}
