import {
  InvalidParametersError,
  type Logger,
  MAX_RECORDS,
  MalformedError,
  NoQuorumError,
  NotFoundError,
  OverloadedError
} from '../../../common/index.ts'
import { Elsewhere } from '../calls/index.ts'
import type { RuntimeMesh } from '../runtime-types.ts'
import { encodeValue } from '../values.ts'
import { decodeRecord, decodeReport, encodeRecord } from './epoch-codec.ts'
import { isOwner, isSettled, newestOf, nextVoters, sourcesOf, stageOf, type VoterReport } from './epoch-core.ts'
import { Electorate } from './epoch-electorate.ts'
import type { EpochRecord, Position } from './replica-core.ts'

/** Kind of the replicated records that say who owns fenced actors. */
const KIND = 'actor-epoch'
const PREFIX = 'actor/'
/** A voter that lags promises no epoch further ahead than this: it could never take the promise back. */
const MAX_AHEAD = 64
/**
 * A recovery without any surviving voter skips this many epochs. If the old voters return and decide a few epochs before they learn of the
 * recovery, the recovered actor still has the higher epoch and fences them.
 */
const RECOVERY_SKIP = MAX_AHEAD / 2
/** The agreement group of first epochs. Proposers list different live electors, and each must be able to finish another's proposal. */
const ELECTORATE_GROUP = 'electorate'
/** A register's key and a record's key hold at most this much of an address, bytes. */
const MAX_NAME = 220
/** How long the voters are waited for, ms. */
const DECISION = 5000
const TTL = 365 * 86_400_000
/** Records are written anew after so long, ms: one is as good as its author's certificate, and that may have been revoked. */
const RENEW = 30 * 86_400_000
/** What the mesh knows of an erased actor goes after so long, ms: a node that was away for less does not bring it back. */
const FAREWELL = 7 * 86_400_000
/** Records that one node writes anew at a time. */
const RENEW_AT_ONCE = 64
/** Fenced actors of one mesh: the other replicated records are left for jobs, deployments and members. */
export const MAX_FENCED = 0.8 * MAX_RECORDS

export interface EpochsInit {
  mesh: RuntimeMesh
  logger: Logger
  life: string
  /** Closes this node's copy to epochs before `epoch`. */
  promise(name: string, epoch: number): Promise<Position>
  /** Members that stay: alive and not about to leave. */
  staying(): string[]
  /** A newer record of an actor came to be known. */
  learned(name: string, record: EpochRecord, before: EpochRecord | undefined): void
}

/** What a forced recovery found. */
export interface Recovery {
  /** The epoch that it began. */
  epoch: number
  /** Voters that answered, and what each held. */
  survivors: VoterReport[]
  /** What the actor goes on with; undefined when the survivors hold nothing. */
  from: Position | undefined
  /** Voters that did not answer: what was acknowledged after `from` only they held, and it is lost. */
  missing: string[]
}

export interface RecoverOptions {
  /** Go on though changes may be lost; without it the error names the voters that are missing. */
  force: boolean
  /**
   * For an actor that can rebuild its own state, such as a job's actor. It restarts empty if no copy survives, and an actor that needs no
   * recovery is not an error: `missing` is then empty. @internal
   */
  rebuild?: boolean
  signal?: AbortSignal
}

/** Who may write which fenced actor: decided by its voters, one register an epoch, and told to every node. */
export class Epochs {
  readonly electorate: Electorate
  readonly #init: EpochsInit
  readonly #records = new Map<string, EpochRecord>()
  readonly #offs: (() => void)[]

  constructor(init: EpochsInit) {
    this.#init = init
    this.electorate = new Electorate(init)
    const { mesh } = init
    mesh.records.define(KIND, { owner: 'any', kept: true })
    this.#offs = [
      mesh.agreement.registerReporter(PREFIX, key => this.#report(key)),
      // The record may come late, or never: that of a node whose clock is wrong is refused.
      mesh.agreement.onDecided((key, { value }) => key.startsWith(PREFIX) && this.#learn(nameOf(key), decodeRecord(value))),
      mesh.records.on(KIND, record => this.#told(record.key, record.payload))
    ]
    for (const record of mesh.records.list(KIND)) this.#told(record.key, record.payload)
  }

  get(name: string): EpochRecord | undefined {
    return this.#records.get(name)
  }

  entries(): [string, EpochRecord][] {
    return [...this.#records]
  }

  /**
   * Has this node made the owner of the actor's next epoch.
   *
   * @throws Elsewhere when another was faster and lives
   * @throws NoQuorumError naming the voters that did not answer
   * @throws OverloadedError when the mesh has as many fenced actors as it may
   */
  async claim(name: string, replicas: number, runs: boolean): Promise<EpochRecord> {
    const { mesh, life } = this.#init
    checkName(name)
    for (let attempt = 0; ; attempt++) {
      const before = this.#records.get(name)
      // Where there was no room for the last epoch's record there may be none for the next: it is not begun in vain.
      if (before !== undefined && before.erased !== true && mesh.records.get(KIND, name) === undefined) this.#announce(name, before)
      if (before === undefined) this.#checkRoom(name)
      const epoch = (before?.epoch ?? 0) + 1
      const isNew = before === undefined || this.#isAbandoned(before)
      const deciders = isNew ? { ...this.electorate.firstVoters(name), group: ELECTORATE_GROUP } : { voters: before.voters }
      const next = this.voters(name, before?.voters ?? [], replicas)
      const { value } = await mesh.agreement.propose(registerKey(name, epoch), {
        ...deciders,
        learners: next,
        outsider: true,
        alive: () => mesh.alive(),
        deadline: DECISION,
        choose: reports => {
          const sources = before?.erased === true ? [] : sourcesOf(before, reports.map(decodeReport))
          return encodeRecord({ epoch, owner: mesh.peer, life, voters: next, sources, runs })
        }
      })
      const record = decodeRecord(value)
      this.#learn(name, record)
      if (isOwner(record, mesh.peer, life)) {
        this.#announce(name, record)
        return record
      }
      if (mesh.alive().includes(record.owner) && record.owner !== mesh.peer) throw new Elsewhere(record.owner)
      if (attempt >= 8) throw new NoQuorumError(`${name} changes its owner too often: try again`)
    }
  }

  /** Writes records anew that would run out, or whose author is no member any more. The first living voter does it for all. */
  renew(): void {
    const { mesh } = this.#init
    const alive = new Set(mesh.alive())
    let left = RENEW_AT_ONCE
    for (const [name, record] of this.#records) {
      if (record.erased === true || record.voters.find(v => alive.has(v)) !== mesh.peer) continue
      const known = mesh.records.get(KIND, name)
      if (known !== undefined && Date.now() - known.sequence < RENEW) continue
      this.#announce(name, record)
      if (--left === 0) return
    }
  }

  /** The voters of this node's epoch have all that was safe before: whoever had it is free to go. */
  settle(name: string): void {
    const record = this.#records.get(name)
    if (record === undefined || !this.#isMine(record) || record.sources.length === 0 || isSettled(record)) return
    const settled = { ...record, sources: record.voters }
    this.#records.set(name, settled)
    this.#announce(name, settled)
  }

  /** Lets another node become the owner without waiting for this one to be gone. */
  giveUp(name: string, last: Partial<EpochRecord> = {}): void {
    const record = this.#records.get(name)
    if (record === undefined || !this.#isMine(record)) return
    const released = { ...record, owner: '', ...last }
    this.#learn(name, released)
    this.#announce(name, released)
  }

  /** There is nothing left of an actor of this node. */
  erase(name: string): void {
    this.giveUp(name, { runs: false, erased: true })
  }

  /** Forgets erased actors whose last record has run out. @returns them */
  forget(): string[] {
    const { mesh } = this.#init
    const gone = [...this.#records].filter(([name, { erased }]) => erased === true && mesh.records.get(KIND, name) === undefined)
    for (const [name, { epoch }] of gone) {
      this.#records.delete(name)
      this.forgetRegister(name, epoch)
    }
    return gone.map(([name]) => name)
  }

  /**
   * Goes on with fewer voters than a majority, when the others are lost for good: what only those held is lost, and if one of them
   * still runs somewhere there are two actors of one name.
   *
   * @throws InvalidParametersError when it is not needed, or not forced, NotFoundError when there is nothing to go on from
   */
  async recover(name: string, replicas: number, options: RecoverOptions): Promise<Recovery> {
    const { mesh, life } = this.#init
    const known = this.#records.get(name)
    if (options.rebuild === true && (known === undefined || !options.force || this.#lost(known).length === 0)) {
      // An actor that does not exist yet has no voters of its own, but the electorate may be unable to create it.
      const missing = known === undefined ? this.electorate.blockedBy() : this.#lost(known)
      if (options.force && missing.length > 0) this.electorate.declareLost(missing)
      return { epoch: known?.epoch ?? 0, survivors: [], from: undefined, missing }
    }
    for (let epoch = 0, attempt = 0; ; attempt++) {
      const before = this.#records.get(name)
      const { survivors, missing } = this.#checkLost(name, before, options)
      const next = this.voters(name, survivors, replicas)
      const deciders = survivors.length > 0 ? { voters: before!.voters, quorum: survivors.length } : { voters: next }
      epoch = Math.max(epoch, before!.epoch + (survivors.length > 0 ? 1 : RECOVERY_SKIP))
      const behind = new Behind()
      let held: VoterReport[] = []
      let from: Position | undefined
      try {
        const { value, mine } = await mesh.agreement.propose(registerKey(name, epoch), {
          ...deciders,
          outsider: true,
          alive: () => mesh.alive(),
          deadline: DECISION,
          ...(options.signal === undefined ? {} : { signal: options.signal }),
          choose: reports => {
            held = reports.map(decodeReport)
            const newest = newestOf(epoch, held)
            if ('behind' in newest) throw Object.assign(behind, { epoch: newest.behind })
            from = newest.from?.held
            const sources = newest.from === undefined ? [] : [newest.from.peer]
            return encodeRecord({ epoch, owner: '', life, voters: next, sources, runs: before!.runs })
          }
        })
        const record = decodeRecord(value)
        this.#learn(name, record)
        this.#announce(name, record)
        this.electorate.declareLost(missing)
        if (mine || (options.rebuild === true && this.#lost(record).length === 0)) return { epoch, survivors: held, from, missing }
        // Somebody who is gone had begun this epoch, with the voters that are gone.
      } catch (error) {
        if (error !== behind) throw error
        epoch = behind.epoch + 1
      }
      if (attempt >= 8) throw new NoQuorumError(`${name} changes its owner too often to be recovered: try again`)
    }
  }

  /** Returns the unreachable nodes of the actor's voters or sources if those have no majority, and an empty list otherwise. */
  #lost({ voters, sources }: EpochRecord): string[] {
    const alive = this.#init.mesh.alive()
    // Voters that have not received the state yet are no help when the sources that had it are gone.
    for (const keepers of [voters, sources]) {
      const missing = keepers.filter(peer => !alive.includes(peer))
      if (missing.length > 0 && missing.length * 2 >= keepers.length) return missing
    }
    return []
  }

  /** @throws InvalidParametersError, NotFoundError when there is no need or no way to recover by force */
  #checkLost(name: string, record: EpochRecord | undefined, options: RecoverOptions): { survivors: string[]; missing: string[] } {
    if (record === undefined) throw new NotFoundError(`${name} was never active as a fenced actor: there is nothing to recover`)
    const { mesh } = this.#init
    const survivors = record.voters.filter(v => mesh.alive().includes(v))
    const missing = this.#lost(record)
    if (missing.length === 0) {
      throw new InvalidParametersError(
        `${survivors.length} of the ${record.voters.length} voters of ${name} are alive: it needs no recovery`
      )
    }
    const hosts = missing.map(peer => mesh.hostName(peer)).join(', ')
    if (survivors.length === 0 && options.rebuild !== true)
      throw new NotFoundError(`no voter of ${name} is alive (${hosts}): its state is on none of the live nodes`)
    if (options.force) return { survivors, missing }
    throw new InvalidParametersError(
      `${name} lacks ${missing.length} of the ${record.voters.length} nodes that keep its state (${hosts}): bring them back, or force it and lose what only they held`
    )
  }

  /** The voters of the next epoch, as this node sees the mesh. */
  voters(name: string, old: readonly string[], replicas: number): string[] {
    const { mesh, staying } = this.#init
    const known = mesh.members().filter(m => m.state !== 'left')
    return nextVoters(name, old, replicas, { staying: staying(), alive: mesh.alive(), known: known.map(m => m.peer) })
  }

  /** Names of the actors whose epochs this node has voted on. */
  registers(): string[] {
    const keys = this.#init.mesh.agreement.keys().filter(key => key.startsWith(PREFIX))
    return keys.map(nameOf)
  }

  forgetRegisters(name: string): void {
    const { agreement } = this.#init.mesh
    for (const key of agreement.keys()) if (key.startsWith(PREFIX) && nameOf(key) === name) agreement.forget(key)
  }

  forgetRegister(name: string, epoch: number): void {
    this.#init.mesh.agreement.forget(registerKey(name, epoch))
  }

  close(): void {
    for (const off of this.#offs) off()
  }

  /** An erased actor has no state to hand over. If too many of its voters have departed, it is created again like a new one. */
  #isAbandoned({ erased, voters }: EpochRecord): boolean {
    if (erased !== true) return false
    const electors = this.electorate.peers()
    return voters.filter(v => electors.includes(v)).length * 2 <= voters.length
  }

  #checkRoom(name: string): void {
    if (this.#records.size < MAX_FENCED) return
    throw new OverloadedError(
      `${name} cannot begin: this mesh has ${this.#records.size} fenced actors and can have no more; keep more in each, or make them soft`,
      { retryable: false }
    )
  }

  /** What this node reports as a voter; with it, its copy is closed to older epochs. */
  async #report(key: string): Promise<Uint8Array> {
    const name = nameOf(key)
    const epoch = Number(key.slice(key.lastIndexOf('/') + 1))
    const known = this.#records.get(name)
    if (!Number.isSafeInteger(epoch) || epoch < 1 || epoch <= (known?.epoch ?? 0)) {
      // Whoever asks is behind: the record it lacks is sent on its way again.
      if (known !== undefined) this.#announce(name, known)
      throw new MalformedError(`${name} is past epoch ${epoch}`)
    }
    if (epoch > (known?.epoch ?? 0) + MAX_AHEAD) throw new MalformedError(`${name} is far from epoch ${epoch}, as this node knows it`)
    // This throws unless the voter sees a quorum too: the proposer's view may be incomplete.
    if (known === undefined) this.electorate.firstVoters(name)
    const { epoch: at, seq } = await this.#init.promise(name, epoch)
    return encodeValue([at, seq], 'report')
  }

  #announce(name: string, record: EpochRecord): void {
    this.#init.mesh.records.put(KIND, name, encodeRecord(record), { ttl: record.erased === true ? FAREWELL : TTL })
  }

  #told(name: string, payload: Uint8Array): void {
    try {
      const record = decodeRecord(payload)
      const known = this.#records.get(name)
      if (known !== undefined && known.epoch > record.epoch) {
        // Somebody who was behind wrote over it.
        if (this.#isMine(known)) queueMicrotask(() => this.#announce(name, known))
        return
      }
      this.#learn(name, record)
    } catch (error) {
      this.#init.logger.warn(`the record of ${name} is ignored: ${(error as Error).message}`)
    }
  }

  #isMine(record: EpochRecord): boolean {
    return isOwner(record, this.#init.mesh.peer, this.#init.life)
  }

  #learn(name: string, record: EpochRecord): void {
    const known = this.#records.get(name)
    if (known !== undefined && (known.epoch > record.epoch || (known.epoch === record.epoch && stageOf(known) > stageOf(record)))) return
    this.#records.set(name, record)
    if (known?.epoch !== record.epoch) this.#init.learned(name, record, known)
  }
}

function registerKey(name: string, epoch: number): string {
  return `${PREFIX}${name}/${epoch}`
}

/** The actor that a register is of. */
function nameOf(key: string): string {
  return key.slice(PREFIX.length, key.lastIndexOf('/'))
}

/** @throws InvalidParametersError */
function checkName(name: string): void {
  const bytes = Buffer.byteLength(name)
  if (bytes > MAX_NAME)
    throw new InvalidParametersError(`${name.slice(0, 60)}…: the address of a fenced actor has at most ${MAX_NAME} bytes, not ${bytes}`)
}

/** A survivor's copy belongs to an epoch that was decided where this node could not see it. */
class Behind extends Error {
  epoch = 0
}
