import { type Clock, FencedError, type Logger, NoQuorumError } from '../../../common/index.ts'
import type { KeyValue } from '../../../mesh/index.ts'
import type { Durable, Kind } from '../activation/index.ts'
import { type Address, formatAddress } from '../address.ts'
import type { RuntimeMesh } from '../runtime-types.ts'
import type { KeptState, Patch } from '../state/index.ts'
import { decodeValue } from '../values.ts'
import { checkMessage } from './checks.ts'
import { Early } from './early.ts'
import { Epochs, type RecoverOptions, type Recovery } from './epochs.ts'
import { Owner } from './owner.ts'
import { type CopyMessage, Parcels } from './parcels.ts'
import type { EpochRecord } from './replica-core.ts'
import { Replicas } from './replicas.ts'

const REPLICA_PROTOCOL = '/gradmesh/actor-replica/1.0.0'
/** Nodes that keep the state of a fenced actor unless its definition says another number. */
export const REPLICAS = 3
/** Between two looks at timers that are due, and at owners that are gone, ms. */
const LOOK = 500
/** Between two looks at records that would run out, ms. */
const RENEW_LOOK = 60_000
/** Copies without a record go when there was none at two sweeps, so far apart, ms. */
const SWEEP = 3_600_000
/** A dead voter is replaced after so many looks. */
const PATIENT_LOOKS = 20
/** The copies of an actor wake it one after the other, so that one call does, ms. */
const WAKE_STEP = 1500
/** A node that leaves has so many actors find other voters at a time, and waits so long for the next that does, ms. */
const WAKE_AT_ONCE = 64
const RELEASE_PATIENCE = 10_000

export interface FencedInit {
  mesh: RuntimeMesh
  logger: Logger
  store: KeyValue
  life: string
  clock: Clock
  /** Has the actor activated wherever it belongs. */
  wake(name: string): void
  /** Ends the activation here in order, if there is one. */
  passivate(name: string): Promise<void>
  /** An actor that this node owned lives on another one. */
  moved(name: string): void
  staying(): string[]
  /** Whether a living member has the code of the actors of that name. */
  runnable(actor: string): boolean
}

/** Fenced actors of one node: those it owns, and the copies that it keeps for others. */
export class Fenced {
  readonly #init: FencedInit
  readonly #epochs: Epochs
  readonly #replicas: Replicas
  readonly #owners = new Map<string, Owner>()
  /** Epochs of this node whose activation ended in order, and its last question: the next one may go on in it. */
  readonly #resting = new Map<string, number>()
  readonly #parcels: Parcels
  readonly #early: Early
  readonly #off: () => void
  /** Looks since which a voter has been unfit. */
  readonly #unfit = new Map<string, number>()
  /** When this node had an actor woken last, and which living node owned it then. */
  readonly #woken = new Map<string, { at: number; owner: string }>()
  #cancel: (() => void) | undefined
  /** Actors whose last activation here ended with an error. */
  readonly #failed = new Set<string>()
  /** Names of actors whose code some living node has, or none, as far as this look has asked. */
  readonly #runnable = new Map<string, boolean>()
  #renewed = 0
  #swept = 0
  /** Actors of which there was no record at the last sweep. */
  #strays = new Set<string>()
  #closed = false

  constructor(init: FencedInit) {
    this.#init = init
    const { mesh, store, logger, life } = init
    this.#replicas = new Replicas({ store, logger, reply: (to, reply) => this.#send(to, { reply }) })
    this.#epochs = new Epochs({
      mesh,
      logger,
      life,
      promise: (name, epoch) => this.#replicas.promise(name, epoch),
      staying: init.staying,
      learned: (name, record, before) => this.#learned(name, record, before)
    })
    this.#parcels = new Parcels({
      mesh,
      logger,
      known: name => [...this.#replicas.base(name), ...(this.#owners.get(name)?.base ?? [])],
      take: (from, message) => this.#take(from, message),
      waits: (from, message) => this.#waits(from, message)
    })
    this.#early = new Early({ compare: peer => mesh.records.compare(peer), hear: (from, message) => this.#hear(from, message) })
    const off: unknown = mesh.onNotify(REPLICA_PROTOCOL, (from, bytes) => this.#receive(from, bytes))
    this.#off = typeof off === 'function' ? (off as () => void) : () => {}
    this.#renewed = this.#swept = init.clock.now()
    // Not at once: it wakes actors of the runtime that is just being made.
    this.#cancel = init.clock.setTimer(LOOK, () => this.#look())
  }

  /** Who owns the actor, if that node lives. */
  ownerOf(name: string): string | undefined {
    const owner = this.#epochs.get(name)?.owner
    return owner !== undefined && owner !== '' && this.#init.mesh.alive().includes(owner) ? owner : undefined
  }

  record(name: string): EpochRecord | undefined {
    return this.#epochs.get(name)
  }

  /** What an actor is told that speaks in the name of an older epoch; undefined of the current one and of soft actors. */
  stale(name: string, epoch: number): FencedError | undefined {
    if (epoch === 0 || (this.#epochs.get(name)?.epoch ?? 0) <= epoch) return undefined
    return new FencedError(`${name} of epoch ${epoch} is not the current one`)
  }

  durable(target: Address, kind: Kind): Durable {
    const replicas = kind.definition.replicas ?? REPLICAS
    this.#replicasOf.set(target.actor, replicas)
    return this.#own(formatAddress(target), replicas, kind.traits.runs)
  }

  /** No node has the code of the actor at the moment: a later deployment is to find its state, on other voters where those go, and its loop. */
  async carry(name: string): Promise<void> {
    const record = this.#epochs.get(name)
    const replicas = Math.max(REPLICAS, record?.voters.length ?? 0)
    if (record === undefined || record.erased || this.#owners.has(name)) return
    if (!this.#fit(name, record, replicas, false)) {
      const owner = this.#own(name, replicas, record.runs)
      try {
        await owner.open()
      } finally {
        owner.close(false)
      }
    } else if (!record.runs) return
    // This node cannot run it: where its code comes back its loop is woken, since it has no owner.
    this.#epochs.giveUp(name)
  }

  /**
   * Reads or changes the stored state of an actor that has no activation, without running its code.
   *
   * @param kind - undefined if this node does not have the actor's code
   * @param change - returns the patch to commit, or nothing to leave the state as it is. With `erase` the actor's record is retired too
   * @throws NoQuorumError, FencedError, Elsewhere
   */
  async edit(
    name: string,
    kind: Kind | undefined,
    erase: boolean,
    change: (stored: KeptState | undefined) => Patch | undefined
  ): Promise<void> {
    const before = this.#epochs.get(name)
    const replicas = kind === undefined ? Math.max(REPLICAS, before?.voters.length ?? 0) : (kind.definition.replicas ?? REPLICAS)
    // A loop that ended by itself stays asleep, and any other loop is woken afterwards.
    const asleep = this.#resting.has(name) && !this.#failed.has(name)
    const owner = this.#own(name, replicas, kind?.traits.runs ?? before?.runs ?? false)
    let erased = false
    try {
      const patch = change(await owner.open())
      await owner.commit(patch)
      // Reading an actor that does not exist must not create it.
      const absent = (before === undefined || before.erased === true) && owner.epoch === (before?.epoch ?? 0) + 1
      erased = erase || (absent && patch === undefined)
    } finally {
      owner.close(erased, !asleep)
    }
    if (kind === undefined) this.#epochs.giveUp(name)
  }

  #own(name: string, replicas: number, runs: boolean): Owner {
    const owner = new Owner({
      name,
      clock: this.#init.clock,
      hostName: peer => this.#init.mesh.hostName(peer),
      claim: () => this.#claim(name, replicas, runs),
      recovered: () => this.#epochs.settle(name),
      send: (to, request) => this.#send(to, { request }),
      closed: (round, erased, failed) => {
        if (this.#owners.get(name) === owner) this.#owners.delete(name)
        if (erased) this.#epochs.erase(name)
        else if (round !== undefined) this.#resting.set(name, round)
        if (failed) this.#failed.add(name)
      }
    })
    this.#owners.set(name, owner)
    return owner
  }

  readonly #replicasOf = new Map<string, number>()

  recover(target: Address, replicas: number, options: RecoverOptions): Promise<Recovery> {
    return this.#epochs.recover(formatAddress(target), replicas, options)
  }

  /** Gives up what this node owns: the next call finds another owner. */
  async drain(options: { signal?: AbortSignal }): Promise<void> {
    this.#epochs.electorate.retire()
    for (const [name, record] of this.#epochs.entries()) {
      if (options.signal?.aborted || record.owner !== this.#init.mesh.peer) continue
      await this.#init.passivate(name)
      this.#epochs.giveUp(name)
    }
  }

  /** Waits until others keep what this node kept, as long as that comes on. */
  async release(options: { signal?: AbortSignal }): Promise<void> {
    const { mesh, clock, wake } = this.#init
    const woken = new Map<string, number>()
    let left = Number.POSITIVE_INFINITY
    let end = 0
    while (mesh.alive().length > 1 && !options.signal?.aborted) {
      const mine = this.#epochs.entries().filter(([, r]) => !r.erased && (r.voters.includes(mesh.peer) || r.sources.includes(mesh.peer)))
      const now = clock.now()
      if (mine.length === 0) return
      if (mine.length < left) end = now + RELEASE_PATIENCE
      else if (now > end)
        return this.#init.logger.warn(
          `${left} actors still have a voter on this node; they may have no quorum until it is started again or you run mesh recover`
        )
      left = mine.length
      // Whoever owns it then sees that its voters are not those that it should have.
      const asleep = mine.filter(([name]) => now - (woken.get(name) ?? Number.NEGATIVE_INFINITY) > WAKE_STEP)
      for (const [name] of asleep.slice(0, WAKE_AT_ONCE)) {
        woken.set(name, now)
        wake(name)
      }
      await new Promise<void>(resolve => clock.setTimer(50, resolve))
    }
  }

  close(): void {
    this.#closed = true
    this.#cancel?.()
    this.#off()
    this.#parcels.close()
    this.#epochs.close()
    this.#replicas.close()
  }

  async #claim(name: string, replicas: number, runs: boolean): Promise<{ record: EpochRecord; round?: number }> {
    const { mesh, life } = this.#init
    const record = this.#epochs.get(name)
    const round = this.#resting.get(name)
    this.#resting.delete(name)
    this.#failed.delete(name)
    if (round !== undefined && record?.owner === mesh.peer && record.life === life && this.#fit(name, record, replicas, true)) {
      return { record: { ...record, sources: record.voters }, round }
    }
    return { record: await this.#epochs.claim(name, replicas, runs) }
  }

  /** Whether its voters are those that it should have. @param strict - members that are merely dead count as unfit, too */
  #fit(name: string, record: EpochRecord, replicas: number, strict: boolean): boolean {
    const wanted = this.#epochs.voters(name, record.voters, replicas)
    if (wanted.join() === [...record.voters].sort().join()) return true
    const alive = this.#init.mesh.alive()
    const leaving = record.voters.some(v => alive.includes(v) && !wanted.includes(v))
    return !strict && !leaving && record.voters.length >= wanted.length && wanted.every(v => record.voters.includes(v))
  }

  #learned(name: string, record: EpochRecord, before: EpochRecord | undefined): void {
    if (record.owner !== this.#init.mesh.peer || record.life !== this.#init.life) {
      this.#resting.delete(name)
      this.#failed.delete(name)
    }
    if (before?.owner === this.#init.mesh.peer && !['', before.owner].includes(record.owner)) this.#init.moved(name)
    if (before !== undefined) this.#epochs.forgetRegister(name, before.epoch)
    this.#unfit.delete(name)
    this.#woken.delete(name)
    const owner = this.#owners.get(name)
    if (owner !== undefined && owner.epoch > 0 && owner.epoch < record.epoch)
      owner.lose(new FencedError(`${name} is at epoch ${record.epoch} elsewhere`))
  }

  #send(to: string, message: CopyMessage): void {
    const { mesh } = this.#init
    if (to === mesh.peer) {
      queueMicrotask(() => !this.#closed && this.#take(to, message))
      return
    }
    mesh.notify(to, REPLICA_PROTOCOL, this.#parcels.pack(message))
  }

  #receive(from: string, bytes: Uint8Array): void {
    if (this.#closed) return
    const message = decodeValue(bytes, 'message of a copy')
    checkMessage(from, message)
    const { name, epoch } = 'request' in message ? message.request : message.reply
    if ('request' in message && epoch > (this.#epochs.get(name)?.epoch ?? 0)) this.#early.hold(from, message, bytes.byteLength)
    else this.#hear(from, message)
  }

  #hear(from: string, message: CopyMessage): void {
    if (!this.#closed && this.#speaks(from, message)) this.#parcels.receive(from, message)
  }

  #take(from: string, message: CopyMessage): void {
    if (this.#closed || !this.#speaks(from, message)) return
    if ('request' in message) this.#replicas.request(from, message.request)
    else this.#owners.get(message.reply.name)?.reply(from, message.reply)
  }

  /** Only the owner of an epoch speaks in its name. */
  #speaks(from: string, message: CopyMessage): boolean {
    if (!('request' in message)) return this.#owners.has(message.reply.name)
    const { name, epoch, round } = message.request
    const record = this.#epochs.get(name)
    if (record?.epoch === epoch) return record.owner === '' || record.owner === from
    if (record !== undefined && record.epoch > epoch)
      this.#send(from, { reply: { kind: 'fenced', name, epoch, round, fence: record.epoch } })
    return false
  }

  /** A large state is on its way: its owner, here or there, has patience. */
  #waits(from: string, message: CopyMessage): void {
    const { name, epoch, round } = 'request' in message ? message.request : message.reply
    const reply = { kind: 'wait', name, epoch, round } as const
    if ('request' in message) this.#send(from, { reply })
    else this.#owners.get(name)?.reply(from, reply)
  }

  /** Looks after what would else wait for ever: timers and loops of actors whose owner is gone, and voters that are. */
  #look(): void {
    if (this.#closed) return
    try {
      const { mesh } = this.#init
      const alive = new Set(mesh.alive())
      this.#runnable.clear()
      this.#epochs.electorate.update(this.#init.clock.now())
      for (const name of this.#epochs.forget()) this.#replicas.drop(name)
      for (const [name, record] of this.#epochs.entries()) {
        if (record.erased === true) {
          this.#replicas.fold(name)
          continue
        }
        this.#checkOwner(name, record, alive)
        const place = record.voters.filter(v => alive.has(v)).indexOf(mesh.peer)
        if (place >= 0 || record.owner === mesh.peer) this.#wakeIfDue(name, record, alive, Math.max(place, 0))
        this.#repair(name, record, alive, place)
        // The next owner reads from voters or sources of this epoch, and later ones from those that have it then.
        if (!record.voters.includes(mesh.peer) && !record.sources.includes(mesh.peer)) this.#replicas.forget(name, record.epoch)
      }
      const now = this.#init.clock.now()
      if (now - this.#renewed > RENEW_LOOK) {
        this.#renewed = now
        this.#epochs.renew()
      }
      if (now - this.#swept > SWEEP) {
        this.#swept = now
        this.#sweep()
      }
    } catch (error) {
      this.#init.logger.warn(`looking after fenced actors: ${(error as Error).message}`)
    }
    this.#cancel = this.#init.clock.setTimer(LOOK, () => this.#look())
  }

  /** Drops copies of actors that no record has named for long: this node was off when they were forgotten. */
  #sweep(): void {
    const unknown = new Set([...this.#replicas.names(), ...this.#epochs.registers()].filter(name => this.#epochs.get(name) === undefined))
    for (const name of this.#strays) {
      if (!unknown.delete(name)) continue
      this.#replicas.drop(name)
      this.#epochs.forgetRegisters(name)
    }
    this.#strays = unknown
  }

  /** An owner that does not see a majority of its voters stops by itself. */
  #checkOwner(name: string, record: EpochRecord, alive: Set<string>): void {
    const owner = this.#owners.get(name)
    if (owner === undefined || owner.epoch !== record.epoch) return
    const missing = record.voters.filter(v => !alive.has(v))
    owner.missing = missing.length * 2 >= record.voters.length ? owner.missing + 1 : 0
    if (owner.missing >= 4)
      owner.lose(
        new NoQuorumError(
          `${name} stops here: ${missing.length} of its ${record.voters.length} voters are gone: ${missing.map(peer => this.#init.mesh.hostName(peer)).join(', ')}`
        )
      )
  }

  #wakeIfDue(name: string, record: EpochRecord, alive: Set<string>, place: number): void {
    if (this.#owners.has(name)) return
    const due = this.#replicas.due(name)
    const owner = alive.has(record.owner) ? record.owner : ''
    // Its loop has not ended in order here: it failed, or ended with an earlier life of this node, or because its voters could not be reached.
    const broken = owner === this.#init.mesh.peer && (!this.#resting.has(name) || this.#failed.has(name))
    const orphan = record.runs && (owner === '' || broken)
    if (!orphan && (due === undefined || due + place * WAKE_STEP > Date.now())) return
    // Without its code it would wake in vain.
    if (!this.#canRun(actorOf(name))) return
    const now = this.#init.clock.now()
    const last = this.#woken.get(name)
    // What its last owner was told died with it.
    if (last?.owner === owner && now - last.at < WAKE_STEP * (place + 2)) return
    this.#woken.set(name, { at: now, owner })
    if (last?.owner !== owner && orphan && place > 0) return
    this.#init.wake(name)
  }

  #canRun(actor: string): boolean {
    const known = this.#runnable.get(actor) ?? this.#init.runnable(actor)
    this.#runnable.set(actor, known)
    return known
  }

  /** The first living voter sees to it that dead and leaving ones are replaced, by a new epoch. */
  #repair(name: string, record: EpochRecord, alive: Set<string>, place: number): void {
    const responsible = alive.has(record.owner) ? record.owner === this.#init.mesh.peer : place === 0
    const replicas = this.#replicasOf.get(actorOf(name)) ?? Math.max(REPLICAS, record.voters.length)
    if (!responsible || this.#fit(name, record, replicas, false)) {
      this.#unfit.delete(name)
      return
    }
    const looks = (this.#unfit.get(name) ?? 0) + 1
    this.#unfit.set(name, looks)
    const leaving = record.voters.some(v => alive.has(v) && !this.#init.staying().includes(v))
    if (looks < (leaving ? 1 : PATIENT_LOOKS)) return
    this.#unfit.delete(name)
    void this.#init.passivate(name).then(() => {
      this.#resting.delete(name)
      this.#init.wake(name)
    })
  }
}

function actorOf(name: string): string {
  return name.slice(0, name.indexOf('/'))
}
