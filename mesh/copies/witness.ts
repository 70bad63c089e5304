// Marks cannot expose a copy if all of their witnesses are down. A node may therefore learn late that it has voted with an old copy, and
// then tells the member that had the mark. If that member has been down or without any connection since it last heard from the node, it may
// have the only replicas of acknowledged writes, and exports those that would be replaced. So that no owner overwrites them first, a node
// that returns changes no replica until it has heard from all members that it remembers, or for a short time after its first connection.
import { encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import { type Clock, type Logger, repeat } from '../../common/index.ts'
import type { Control } from '../control/index.ts'
import { decodeChecked } from '../decode-checked.ts'
import type { KeyValue, Mark, State } from '../state/index.ts'

const MARK_PROTOCOL = '/gradmesh/mark/1.0.0'
/** How often a node that writes to its folder gives the others a new mark, and stores theirs. */
const MARK_INTERVAL_MS = 1000
/** A node that returns to its mesh expects the notices of the other members for this long after its first connection. */
const NOTICE_TIMEOUT_MS = 1000
/** The number of nodes whose marks are stored. Those that started longest ago are dropped first. */
const MAX_WITNESSED = 4096

const markSchema = z.object({ started: z.int().nonnegative(), run: z.string().max(64), step: z.int().nonnegative() })
/** Part of the admission handshake: the sender's run, and the last mark that it has seen of the receiver. */
const introductionSchema = z.object({ own: markSchema, seen: markSchema.optional() })
/** `misled` says that the sender has voted with a folder that lacks the mark which the receiver has seen. */
const noticeSchema = z.object({ mark: markSchema.optional(), misled: z.boolean().optional() })

export interface WitnessInit {
  state: Pick<State, 'history' | 'changes' | 'deferFlush'>
  /** Stores the marks of other nodes. */
  marks: KeyValue
  logger: Logger
}

export interface WitnessPorts {
  control: Pick<Control, 'notify' | 'onNotify'>
  clock: Clock
  /** Returns the nodes that are connected. */
  peers(): string[]
  /** Returns the members that this node remembers, including those that are down. */
  members(): string[]
  /** Called when a member has shown that this node's folder is outdated. */
  onOutdated(): void
  /** Called when a member has voted with an outdated folder while this node was down or cut off. */
  onMisled(peer: string): void
}

/** Remembers how far the folder of each other node has got, and compares this node's folder with what the others remember of it. */
export class Witness {
  readonly #init: WitnessInit
  readonly #seen: Map<string, Mark>
  readonly #unstored = new Set<string>()
  /** The members that must still be told that this node has voted without what they have seen. */
  readonly #misled = new Set<string>()
  /** The nodes that have sent a notice since this node was last without any connection. */
  readonly #heard = new Set<string>()
  #expected: { peers: string[]; until: number } = { peers: [], until: 0 }
  #ports: WitnessPorts | undefined
  /** The folder's number of changes after the last write of this class. */
  #changes = 0
  /** The last mark that is known to be on disk. Another node that had a later one would take a power cut for an old copy. */
  #flushed: Mark

  constructor(init: WitnessInit) {
    this.#init = init
    this.#flushed = init.state.history.mark
    const stored = init.marks
      .entries()
      .map(([peer, bytes]) => [peer, decodeChecked(markSchema, bytes, 'a stored mark is damaged')] as const)
    stored.sort(([, a], [, b]) => b.started - a.started)
    const dropped = stored.splice(MAX_WITNESSED)
    if (dropped.length > 0) init.marks.write(dropped.map(([peer]) => [peer, undefined]))
    this.#seen = new Map(stored)
  }

  /** Returns what this node says to `peer` in the admission handshake. */
  introduce(peer: string): Uint8Array {
    const seen = this.#seen.get(peer)
    return encode({ own: this.#flushed, ...(seen && { seen }) })
  }

  /**
   * Checks this node's folder against what an admitted node has said in the handshake, and returns that node's run.
   *
   * @throws MalformedError
   */
  meet(peer: string, introduction: Uint8Array): Mark {
    const { own, seen } = decodeChecked(introductionSchema, introduction, `${peer} sent a malformed description of its run`)
    const { history } = this.#init.state
    if (seen === undefined || history.contains(seen)) return own
    if (history.hasVotedAfter(seen)) this.#misled.add(peer)
    if (history.behind !== 'outdated') {
      this.#init.logger.warn(`${peer} has seen this node at a later point than its state folder has, so the folder is an old copy`)
      this.#write(() => history.fallBehind())
      this.#ports?.onOutdated()
    }
    return own
  }

  /** Whether this node has just returned to its mesh, and some member has yet to compare its folder with what this node has seen. */
  expectsNotices(): boolean {
    const { peers, until } = this.#expected
    return peers.length > 0 && (this.#ports?.clock.now() ?? 0) < until && peers.some(peer => !this.#heard.has(peer))
  }

  /** Call it when a node has connected. */
  greet(peer: string): void {
    const ports = this.#ports
    if (ports?.peers().length === 1) {
      this.#heard.clear()
      // A node of which no mark is known cannot be shown to be outdated.
      const peers = ports.members().filter(member => this.#seen.has(member))
      this.#expected = { peers, until: ports.clock.now() + NOTICE_TIMEOUT_MS }
    }
    this.#tell(peer)
  }

  /** Starts to exchange marks. @returns a function that stops it */
  start(ports: WitnessPorts): () => void {
    this.#ports = ports
    const unsubscribe = ports.control.onNotify(MARK_PROTOCOL, (from, bytes) => this.#receive(from, bytes))
    const cancel = repeat(ports.clock, MARK_INTERVAL_MS, () => void this.#update())
    return () => {
      cancel()
      unsubscribe()
      this.#store()
    }
  }

  #tell(peer: string): void {
    const { history } = this.#init.state
    // A node that is behind may be a clone. Its marks would make the original look outdated.
    const isCurrent = history.behind === undefined
    if (isCurrent && this.#flushed.step === 0) {
      this.#write(() => {
        history.advance()
        this.#flushed = history.mark
      })
    }
    const hasMark = isCurrent && this.#flushed.step > 0
    const notice = { ...(hasMark && { mark: this.#flushed }), ...(this.#misled.delete(peer) && { misled: true }) }
    this.#ports?.control.notify(peer, MARK_PROTOCOL, encode(notice))
  }

  #receive(from: string, bytes: Uint8Array): void {
    if (!this.#ports?.peers().includes(from)) return
    const { mark, misled } = decodeChecked(noticeSchema, bytes, `${from} sent a malformed mark`)
    // If this node has been part of the mesh all along, it has the same replicas as the others.
    if (misled === true && !this.#heard.has(from)) this.#ports.onMisled(from)
    this.#heard.add(from)
    if (mark === undefined) return
    const isNewRun = this.#seen.get(from)?.run !== mark.run
    this.#seen.set(from, mark)
    this.#unstored.add(from)
    if (isNewRun) this.#store()
  }

  async #update(): Promise<void> {
    const { state, logger } = this.#init
    const { history } = state
    const peers = () => this.#ports?.peers() ?? []
    const advances = state.changes() !== this.#changes && history.behind === undefined && peers().length > 0
    // An idle node writes nothing.
    if (!advances && this.#unstored.size === 0) return
    if (advances) this.#changes = state.changes()
    try {
      const flush = state.deferFlush(() => {
        if (advances) this.#write(() => history.advance())
        this.#store()
      })
      const { mark } = history
      await flush
      if (mark.step <= this.#flushed.step) return
      this.#flushed = mark
      for (const peer of peers()) this.#tell(peer)
    } catch (error) {
      logger.debug(`a mark cannot be flushed to the state folder: ${(error as Error).message}`)
    }
  }

  #store(): void {
    if (this.#unstored.size === 0) return
    this.#write(() => {
      this.#init.marks.write([...this.#unstored].map(peer => [peer, encode(this.#seen.get(peer))]))
      this.#unstored.clear()
    })
  }

  /** Runs a write that does not count as a change. Otherwise the nodes would answer each other's marks with new ones forever. */
  #write(write: () => void): void {
    const { state, logger } = this.#init
    const before = state.changes()
    try {
      write()
    } catch (error) {
      // The check of the state folder reports a full or failing disk.
      logger.debug(`a mark cannot be written to the state folder: ${(error as Error).message}`)
    }
    this.#changes += state.changes() - before
  }
}
