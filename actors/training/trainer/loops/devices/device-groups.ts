import { existsSync, writeFileSync } from 'node:fs'
import { mkdir, readdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import pLimit from 'p-limit'
import { scaledByLoad } from '../../../../../mesh/index.ts'
import type { GroupMember } from '../../../../jobs/records.ts'
import { allToAll } from '../../../collectives/native/all-to-all.ts'
import { deviceGroupsOf } from '../../../collectives/two-level-core.ts'
import { TAIL } from '../../../engines/arenas.ts'
import { deviceExchangeConflictOf } from '../../../job/checks.ts'
import { type AskPeers, isUnknownQuestion } from '../../network/ask-peers.ts'
import type { SessionInit } from '../../session/session.ts'
import type { Generation } from '../generations-core.ts'
import { DeviceGroup } from './device-group.ts'
import { Votes } from './votes.ts'

/** How long a collective may take in a job without a step timeout. */
const COLLECTIVE_TIMEOUT_MS = 60_000
const LIBRARY_BYTES = 16
/** The folder in the job's folder where a node's trainers meet, and the file in it that says not to try another group. */
const FOLDER = '.device-groups'
const HUNG_FILE = 'hung'
const HUNG_REASON =
  "a group of this node's devices hung or crashed while it formed; on GPUs, the usual cause is that ACS or the IOMMU blocks direct copies " +
  'between them, so turn those off in the BIOS, or start the node with NCCL_P2P_DISABLE=1'

export interface DeviceGroupsInit extends Pick<SessionInit, 'run' | 'peers' | 'reporter' | 'clock' | 'logger'> {
  /** Asks a question that only releases with device groups have. */
  askOfDeviceGroups: AskPeers
}

/** The device groups of one generation. */
export interface Grouping {
  /** The ranks of each group. At least one group has several. */
  groups: number[][]
  /** It is absent if this rank is a group of its own. */
  own: DeviceGroup | undefined
}

/** Forms a trainer's device group anew for each generation, or decides that it exchanges on the host, and reports which it does. */
export class DeviceGroups {
  /** Where this trainer sums gradients with the others of its node: `nccl`, `gloo` or `host`. */
  path = 'host'
  readonly #init: DeviceGroupsInit
  readonly #votes: Votes
  /** An ended generation may still be forming its group. */
  readonly #inTurn = pLimit(1)
  #group: DeviceGroup | undefined
  #isProbing = false
  #reported = ''

  constructor(init: DeviceGroupsInit) {
    const { peers } = init
    this.#init = init
    this.#votes = new Votes(peers.self, (to, message) => peers.send(to, message))
    peers.on('message', (from, message) => message.type === 'vote' && this.#votes.receive(from, message))
    peers.on('change', (peer, connected) => connected || this.#votes.disconnected(peer))
  }

  /** Whether this trainer is waiting for its engine. */
  get busy(): boolean {
    return this.#isProbing || this.#group?.busy === true
  }

  /**
   * Finds out whether a generation tries to form groups. All its ranks get the same answer. They must be connected.
   *
   * @throws UnreachableError if a connection closes meanwhile
   */
  async applies(generation: Generation): Promise<boolean> {
    const { peers, askOfDeviceGroups } = this.#init
    const { members } = generation.record
    if (!members.some(member => this.#matesOf(member, members).length > 1)) return false
    const others = members.flatMap(({ trainer }) => (trainer === peers.self ? [] : trainer))
    try {
      await askOfDeviceGroups(others, generation.signal)
      return true
    } catch (error) {
      if (!isUnknownQuestion(error)) throw error
      const [first] = this.#matesOf(members[generation.rank]!, members)
      if (first?.trainer === peers.self) this.#reportHost(generation, 'warn', 'a trainer of the job runs an older release')
      return false
    }
  }

  /** Leaves the previous generation's group. Its last collective may still write to the `gradients` arena until this resolves. */
  leave(): Promise<void> {
    return this.#inTurn(() => this.#close())
  }

  /**
   * Forms the groups together with all other ranks. Call it after {@link leave}, when this rank has the generation's starting state.
   *
   * @returns undefined if all ranks exchange on the host
   * @throws the error of a channel that breaks in the meantime, or the reason of the generation's signal
   */
  form(generation: Generation): Promise<Grouping | undefined> {
    return this.#inTurn(() => this.#form(generation))
  }

  async #form(generation: Generation): Promise<Grouping | undefined> {
    const { record, rank, signal } = generation
    const { members } = record
    const mates = this.#matesOf(members[rank]!, members)
    const { library = '', ...unable } = mates.length > 1 ? await this.#probe() : {}
    if (unable.reason !== undefined) this.#reportHost(generation, unable.level ?? 'warn', unable.reason)
    const trainers = mates.map(mate => mate.trainer)
    this.#votes.begin(record.generation, trainers, signal)
    const libraries = await this.#shareLibrary(generation, 'offered', library)
    const offered = deviceGroupsOf(members, libraries).find(group => group.includes(rank))!
    const problem = offered.length > 1 ? await this.#open(generation, offered) : undefined
    const opened = await this.#shareLibrary(generation, 'opened', problem === undefined ? library : '')
    // A group is used only if it works on all its members.
    const broken = deviceGroupsOf(members, libraries).filter(group => group.some(member => opened[member] === ''))
    const working = libraries.map((name, member) => (broken.some(group => group.includes(member)) ? '' : name))
    const groups = deviceGroupsOf(members, working)
    if (offered.length > 1 && working[rank] !== '') {
      this.path = library
      const across = groups.length > 1 ? ', and each exchanges its slice with the other nodes' : ''
      if (offered[0] === rank)
        this.#report(generation, 'info', `${offered.length} trainers sum their gradients through ${library}${across}`)
    } else {
      await this.#close()
      if (problem !== undefined) this.#reportHost(generation, 'warn', `${library} failed its test: ${problem}`)
    }
    signal.throwIfAborted()
    return groups.length < members.length ? { groups, own: this.#group } : undefined
  }

  /** Returns the trainers that could form a group with `member`, including itself. */
  #matesOf(member: GroupMember, members: readonly GroupMember[]): GroupMember[] {
    const { spec } = this.#init.run.job
    const isEligible = ({ slot }: GroupMember) => spec.exchange === 'device' || slot.includes('/gpu:')
    if (spec.exchange === 'host' || !isEligible(member) || deviceExchangeConflictOf(spec) !== undefined) return []
    return members.filter(other => other.node === member.node && isEligible(other))
  }

  async #probe(): Promise<{ library?: string; reason?: string; level?: 'info' }> {
    const { engine, job, folder } = this.#init.run
    const isAskedFor = job.spec.exchange === 'device'
    const ordinary = (reason: string) => ({ reason, ...(!isAskedFor && { level: 'info' as const }) })
    if (engine.deviceExchange === undefined || engine.resident === undefined || !engine.accumulates) {
      return ordinary('this engine cannot sum them on this device with this optimizer')
    }
    if (existsSync(join(folder, FOLDER, HUNG_FILE))) return { reason: HUNG_REASON }
    this.#isProbing = true
    try {
      const library = await engine.deviceExchange.probe()
      return library === 'nccl' || isAskedFor ? { library } : ordinary('the model is not on a GPU')
    } catch (error) {
      return { reason: (error as Error).message }
    } finally {
      this.#isProbing = false
    }
  }

  /** Returns the library of every rank. */
  async #shareLibrary({ record, rank, signal }: Generation, what: string, library: string): Promise<string[]> {
    const { peers, run, logger } = this.#init
    const { generation, members } = record
    const init = { generation, members, rank, endpoint: peers.endpoint, array: run.arenas.gradients, logger, signal }
    const others = [...members.keys()].filter(other => other !== rank)
    const theirs = await allToAll(init, `devices/${what}`, others, () => Buffer.from(library.padEnd(LIBRARY_BYTES)))
    return members.map((_, other) => theirs.get(other)?.toString().trim() ?? library)
  }

  /** @returns the reason if the group cannot be used */
  async #open({ record, rank, signal }: Generation, ranks: number[]): Promise<string | undefined> {
    const { run, clock, reporter, logger } = this.#init
    const parent = join(run.folder, FOLDER)
    const folder = join(parent, `${record.generation}-${ranks[0]}`)
    await mkdir(folder, { recursive: true })
    // All members have left their earlier groups, because they have sent their libraries.
    for (const name of ranks[0] === rank ? await readdir(parent) : []) {
      if (Number.parseInt(name, 10) < record.generation) await rm(join(parent, name), { recursive: true, force: true })
    }
    this.#group = new DeviceGroup({
      engine: run.engine.deviceExchange!,
      votes: this.#votes,
      trainers: ranks.map(member => record.members[member]!.trainer),
      rank: ranks.indexOf(rank),
      tail: run.arenas.gradients.subarray(-TAIL),
      timeoutMs: run.job.spec.stepTimeout || scaledByLoad(COLLECTIVE_TIMEOUT_MS),
      clock,
      signal,
      restart: error => reporter.failed(error),
      giveUp() {
        try {
          writeFileSync(join(parent, HUNG_FILE), '')
        } catch (error) {
          logger.warn(`the next trainer will try the devices again: ${(error as Error).message}`)
        }
      }
    })
    return await this.#group.open(folder)
  }

  async #close(): Promise<void> {
    const group = this.#group
    if (group === undefined) return
    await group.settled()
    // This waits, without a time limit, for what the engine is still doing, such as a script's validation. A failure shows in the next call.
    this.#isProbing = true
    await this.#init.run.engine.deviceExchange!.probe().catch(() => {})
    this.#isProbing = false
    await group.close()
    this.#group = undefined
    this.path = 'host'
  }

  #reportHost(generation: Generation, level: 'info' | 'warn', reason: string): void {
    this.#report(generation, level, `gradients are exchanged through the host, because ${reason}`)
  }

  /** Adds a line to the job's log, unless it repeats this trainer's previous one. */
  #report({ record, rank }: Generation, level: 'info' | 'warn', message: string): void {
    if (message !== this.#reported) this.#init.reporter.event({ type: 'log', level, message, node: record.members[rank]!.node })
    this.#reported = message
  }
}
