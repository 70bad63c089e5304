// A node whose folder has gone back in time is behind. It catches up in three steps:
//
// 1. It learns the current groups of voters from the other members' records.
// 2. For each of its groups, it waits for a majority of other voters that are not behind, or else for all other voters that remain. Every
//    quorum that it was part of includes one of those.
// 3. It copies their registers, fences and newer replicas, and deletes the actors that they have erased.
//
// One pass is enough, because whatever is committed in the meantime has a quorum without this node. Copying acts like delayed messages, so
// it is safe even for a folder that was suspected wrongly.
import { readdirSync } from 'node:fs'
import { join } from 'node:path'
import { decode, encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import { type Clock, type Logger, pause, repeat } from '../../common/index.ts'
import { isTemporary } from '../../system/disk/index.ts'
import { type Agreement, MAX_KEY_BYTES } from '../agreement/index.ts'
import { type CapabilityBoard, MAX_TEXT_LENGTH } from '../capabilities/index.ts'
import type { Control } from '../control/index.ts'
import { decodeChecked } from '../decode-checked.ts'
import type { Records } from '../records/index.ts'
import { makeFolder, type State } from '../state/index.ts'
import { lackingVoters, type Source } from './sources-core.ts'

export type { Source }

/** Asks whether a node is behind. */
const STANDING_PROTOCOL = '/gradmesh/standing/1.0.0'
const REGISTERS_PROTOCOL = '/gradmesh/registers/1.0.0'
const STANDING_TIMEOUT_MS = 5000
const REGISTERS_TIMEOUT_MS = 300_000
/** The delay between attempts. It doubles with each one that ends in an error. */
const RETRY_MS = 500
const MAX_RETRY_MS = 30_000
const SET_ASIDE_ATTEMPTS = 3
/** The folder in the state folder that has the state which the mesh has passed over. */
const SET_ASIDE_FOLDER = 'set-aside'
const SET_ASIDE_CHECK_MS = 2000

const registerSchema = z.tuple([z.string().min(1).max(MAX_KEY_BYTES), z.instanceof(Uint8Array)])

/** Something that a node stores as a voter, besides the registers of consensus. */
export interface StoredVotes {
  /** Returns the groups of nodes that decide or store something by a quorum, as far as this node knows them. */
  groups(): string[][]
  /** Copies from the sources whatever they have that is newer. It is on disk when the call resolves. */
  copy?(sources: Source[], signal: AbortSignal): Promise<void>
  /** Writes to `file` what this node has and `peer` has passed over, if there is anything. @returns the number of actors in the file */
  setAside?(peer: string, file: string, signal: AbortSignal): Promise<number>
}

/** Tells the parts of a node that vote whether they may. */
export interface CatchUp {
  /** Whether this node may have lost votes or acknowledged writes. It must then acknowledge nothing and answer no read of a quorum. */
  isBehind(): boolean
  /** Whether this node's replicas may be newer than what the mesh has decided on. They must then be neither changed nor deleted. */
  isPreserving(): boolean
  /** Call it before the node accepts connections. @returns a function that unregisters it */
  register(votes: StoredVotes): () => void
}

export interface CatchUpInit {
  self: string
  state: Pick<State, 'directory' | 'history'>
  control: Control
  agreement: Agreement
  records: Pick<Records, 'compare'>
  board: Pick<CapabilityBoard, 'get' | 'publish'>
  clock: Clock
  logger: Logger
  /** Returns the other nodes that are alive or connected. */
  reachable(): string[]
  /** Whether a node has left or has been revoked. */
  isGone(peer: string): boolean
  /** Whether a member may be about to tell this node that it has voted with an outdated folder. */
  expectsNotices(): boolean
  hostName(peer: string): string
}

/** Brings a node whose folder is an old copy up to date, and keeps what such a node has made the mesh pass over. */
export class CatchUpService implements CatchUp {
  readonly #init: CatchUpInit
  readonly #parts = new Set<StoredVotes>()
  readonly #stopping = new AbortController()
  readonly #cleanups: (() => void)[]
  #isStarted = false
  #isCopying = false
  #settingAside = 0

  constructor(init: CatchUpInit) {
    this.#init = init
    const { control, agreement } = init
    agreement.abstain(this.isBehind())
    this.#cleanups = [
      control.handle(STANDING_PROTOCOL, () => encode(this.isBehind())),
      control.handleStream(REGISTERS_PROTOCOL, async function* () {
        for (const register of agreement.registers()) yield encode(register)
      })
    ]
  }

  isBehind(): boolean {
    return this.#init.state.history.behind !== undefined
  }

  isPreserving(): boolean {
    return this.#settingAside > 0 || this.#init.expectsNotices()
  }

  register(votes: StoredVotes): () => void {
    this.#parts.add(votes)
    return () => this.#parts.delete(votes)
  }

  /** Call it once all parts have been registered. */
  start(): void {
    const { clock, board, self, state, logger } = this.#init
    this.#isStarted = true
    if (state.history.behind === 'copied') logger.warn(`${state.directory} is a copy of a state folder that was in use`)
    this.begin()
    this.#publishSetAside()
    // The problem ends when the operator has deleted the files.
    this.#cleanups.push(repeat(clock, SET_ASIDE_CHECK_MS, () => board.get(self)?.setAside !== undefined && this.#publishSetAside()))
  }

  stop(): void {
    this.#stopping.abort()
    for (const cleanup of this.#cleanups) cleanup()
  }

  /** Stops voting and catches up, if the folder is behind. */
  begin(): void {
    this.#init.agreement.abstain(this.isBehind())
    if (!this.isBehind() || this.#isCopying || !this.#isStarted) return
    this.#isCopying = true
    // It only fails when the node stops.
    this.#catchUp().catch(() => {})
  }

  /** Keeps the state that the mesh may have passed over while `peer` voted with an outdated folder. */
  async setAside(peer: string): Promise<void> {
    const { state, clock, logger } = this.#init
    const { signal } = this.#stopping
    const folder = join(state.directory, SET_ASIDE_FOLDER)
    this.#settingAside++
    logger.warn(`${peer} has voted with an old copy of its state folder, so acknowledged changes may be lost`)
    for (let attempt = 1; attempt <= SET_ASIDE_ATTEMPTS && !signal.aborted; attempt++) {
      try {
        makeFolder(folder, 0o700)
        for (const part of this.#parts) {
          const file = join(folder, `${new Date().toISOString().replaceAll(':', '-')}-${peer.slice(-6)}.jsonl`)
          const count = (await part.setAside?.(peer, file, signal)) ?? 0
          if (count > 0) logger.error(`the mesh has gone on without this node's state of ${count} of its actors, which is kept in ${file}`)
        }
        break
      } catch (error) {
        if (!signal.aborted) logger.error(`the state that the mesh may have lost cannot be set aside: ${(error as Error).message}`)
        await new Promise<void>(resolve => clock.setTimer(RETRY_MS, resolve))
      }
    }
    this.#settingAside--
    if (!signal.aborted) this.#publishSetAside()
  }

  /** Returns a line for each of these members that is behind or has set state aside. */
  problems(peers: string[]): string[] {
    return peers.flatMap(peer => {
      const { catchingUp, setAside } = this.#init.board.get(peer) ?? {}
      const behind = `${peer} does not vote because its state folder may be an old copy; ${catchingUp}`
      const kept = `${peer} has kept actor state that the mesh may have lost in ${setAside}; import what you need with mesh state import --replace, and delete the files`
      return [...(catchingUp === undefined ? [] : [behind]), ...(setAside === undefined ? [] : [kept])]
    })
  }

  async #catchUp(): Promise<void> {
    const { state, agreement, board, clock, logger } = this.#init
    const { signal } = this.#stopping
    this.#publish('it is looking for the other members')
    for (let delay = RETRY_MS; ;) {
      try {
        const awaited = await this.#attempt(signal)
        signal.throwIfAborted()
        if (awaited === undefined) break
        this.#publish(`it waits for ${awaited}`)
        delay = RETRY_MS
      } catch (error) {
        signal.throwIfAborted()
        this.#publish(`it will try again to catch up after this error: ${(error as Error).message}`)
        delay = Math.min(MAX_RETRY_MS, 2 * delay)
      }
      await pause(clock, delay, signal)
    }
    this.#isCopying = false
    agreement.abstain(this.isBehind())
    board.publish({ catchingUp: undefined })
    logger.info(`${state.directory} has caught up with the other members, and the node votes again`)
  }

  /** Catches up if enough members answer. Otherwise it returns whom the node waits for. */
  async #attempt(signal: AbortSignal): Promise<string | undefined> {
    const { state, records } = this.#init
    const sources = await this.#findSources(signal)
    if (sources.length === 0 && state.history.behind === 'outdated') return 'any other member'
    // Each step may reveal further groups, and the first two are cheap enough to repeat while the node waits.
    await Promise.all(sources.map(({ peer }) => records.compare(peer, { signal })))
    const steps = [() => this.#copyRegisters(sources, signal), () => this.#copyParts(sources, signal)]
    for (const step of steps) {
      const awaited = this.#awaited(sources)
      if (awaited !== undefined) return awaited
      await step()
    }
    const awaited = this.#awaited(sources)
    if (awaited !== undefined) return awaited
    signal.throwIfAborted()
    state.history.catchUp()
    return undefined
  }

  async #findSources(signal: AbortSignal): Promise<Source[]> {
    const { control, reachable, logger } = this.#init
    const sources: Source[] = []
    const ask = async (peer: string): Promise<void> => {
      try {
        const reply = await control.request(peer, STANDING_PROTOCOL, new Uint8Array(0), { signal, deadline: STANDING_TIMEOUT_MS })
        sources.push({ peer, isCurrent: decode(reply) === false })
      } catch (error) {
        logger.debug(`cannot catch up with ${peer}: ${(error as Error).message}`)
      }
    }
    await Promise.all(reachable().map(ask))
    return sources
  }

  #awaited(answered: Source[]): string | undefined {
    const { self, isGone, hostName } = this.#init
    const groups = [...this.#parts].flatMap(part => part.groups())
    const lacking = new Set(groups.flatMap(group => lackingVoters(self, group, answered, isGone)))
    if (lacking.size === 0) return undefined
    const names = [...lacking].map(hostName).sort()
    const more = names.length > 2 ? ` and ${names.length - 2} more` : ''
    return `${names.slice(0, 2).join(', ')}${more}; start what is down, or remove it with mesh revoke if it is gone for good`
  }

  async #copyRegisters(sources: Source[], signal: AbortSignal): Promise<void> {
    const { control, agreement } = this.#init
    for (const { peer } of sources) {
      const options = { signal: AbortSignal.any([signal, AbortSignal.timeout(REGISTERS_TIMEOUT_MS)]) }
      for await (const bytes of control.stream(peer, REGISTERS_PROTOCOL, new Uint8Array(0), options))
        await agreement.merge(...decodeChecked(registerSchema, bytes, `${peer} sent a malformed register`))
    }
  }

  async #copyParts(sources: Source[], signal: AbortSignal): Promise<void> {
    this.#publish('it is copying from the other members')
    for (const part of this.#parts) await part.copy?.(sources, signal)
  }

  #publish(activity: string): void {
    const { board, self, logger } = this.#init
    const catchingUp = activity.slice(0, MAX_TEXT_LENGTH)
    if (board.get(self)?.catchingUp === catchingUp) return
    logger.warn(`this node does not vote until it has caught up; ${activity}`)
    board.publish({ catchingUp })
  }

  #publishSetAside(): void {
    const { board, self, state } = this.#init
    const folder = join(state.directory, SET_ASIDE_FOLDER)
    const setAside = hasFiles(folder) ? folder.slice(-MAX_TEXT_LENGTH) : undefined
    if (board.get(self)?.setAside !== setAside) board.publish({ setAside })
  }
}

function hasFiles(folder: string): boolean {
  try {
    return readdirSync(folder).some(name => !isTemporary(name))
  } catch {
    // The folder exists only if state has been set aside.
    return false
  }
}
