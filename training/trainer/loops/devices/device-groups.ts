// Forms the device groups of a generation in which some node has two eligible trainers, or several nodes have only eligible ones:
//
// 1. If one group could span the nodes, each rank with a trusted address asks all others for theirs. The trainers of all parts of a split
//    model answer, so that all try to form groups or none does.
// 2. Each rank gets the generation's starting state, and leaves its previous group. Before that, it applies or discards a prepared step,
//    whose sum is still on the device.
// 3. If all ranks have the same library and reach each other's trusted address (beacon.ts), rank 0 invites them to one group. Otherwise, or
//    if that fails, those of one node with the same library meet in a folder of the job.
// 4. The members sum a known vector, and with it their votes on the layout of a script's gradients. A group that fails on any member is
//    dissolved. The arena is always dense and in float32, so groups with different layouts can exchange their slices.
import { existsSync, writeFileSync } from 'node:fs'
import { mkdir, readdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import pLimit from 'p-limit'
import type { GroupMember } from '../../../../jobs/records.ts'
import { scaledByLoad } from '../../../../mesh/index.ts'
import { deviceGroupsOf } from '../../../collectives/two-level-core.ts'
import { TAIL } from '../../../engines/arenas.ts'
import type { Bucket } from '../../../engines/device-exchange.ts'
import { codecBetweenGroups } from '../../../job/device-sums.ts'
import type { NodeNetwork } from '../../../platform/trusted-network.ts'
import type { AskPeers } from '../../network/ask-peers.ts'
import type { SessionInit } from '../../session/session.ts'
import { type Plan, withDeviceSums } from '../exchange/plan-core.ts'
import type { Generation } from '../generations-core.ts'
import { openBeacon, problemReaching } from './beacon.ts'
import { DeviceGroup, type MemberInit } from './device-group.ts'
import { commonBuckets, Offers } from './offers.ts'
import { Votes } from './votes.ts'

/** How long a collective may take in a job without a step timeout. */
const COLLECTIVE_TIMEOUT_MS = 60_000
/** The folder in the job's folder where a node's trainers meet, and the file in it that says not to try another group. */
const FOLDER = '.device-groups'
const HUNG_FILE = 'hung'
const HUNG_REASON =
  "a group of this node's devices hung or crashed while it formed; on GPUs, the usual cause is that ACS or the IOMMU blocks direct copies " +
  'between them, so turn those off in the BIOS, or start the node with NCCL_P2P_DISABLE=1'
const INFINIBAND_HINT =
  'all nodes of this job have InfiniBand; if they are started with --trusted-network INTERFACE, NCCL moves the gradients directly ' +
  'between their GPUs, unencrypted, instead of through host memory'

export interface DeviceGroupsInit extends Pick<SessionInit, 'run' | 'peers' | 'reporter' | 'coordinator' | 'clock' | 'logger'> {
  /** Asks for the networks of other trainers. */
  askOfDeviceGroups: AskPeers
  network?: NodeNetwork
}

/** The device groups of one generation. */
export interface Grouping {
  /** The ranks of each group. At least one group has several. */
  groups: number[][]
  /** It is absent if this rank is a group of its own. */
  own: DeviceGroup | undefined
  /** It is set if the groups exchange each of these buckets as soon as they have summed it. */
  buckets?: Bucket[] | undefined
}

/** Forms a trainer's device group anew for each generation, or finds that it must exchange on the host, and reports which it does. */
export class DeviceGroups {
  /** Where this trainer sums gradients with the others of its group: `nccl`, `gloo` or `host`. */
  path = 'host'
  readonly #init: DeviceGroupsInit
  readonly #votes: Votes
  /** An ended generation may still be forming its group. */
  readonly #inTurn = pLimit(1)
  #group: DeviceGroup | undefined
  #isProbing = false
  #reported = ''
  /** Why no group that spans nodes is tried again, either with these trainers or, without `trainers`, with any. */
  #spanFailure: { reason: string; trainers?: string } | undefined
  #hasHinted = false

  constructor(init: DeviceGroupsInit) {
    this.#init = init
    this.#votes = votesAmong(init.peers)
  }

  /** Whether this trainer is waiting for its engine. */
  get busy(): boolean {
    return this.#isProbing || this.#group?.busy === true
  }

  /** Returns `all` if `members` are all on a trusted network. @throws UnreachableError if the connection to one of them has closed */
  async reachAmong(members: readonly GroupMember[], signal: AbortSignal): Promise<'node' | 'all'> {
    const { peers, askOfDeviceGroups, network = {} } = this.#init
    const trainers = members.map(({ trainer }) => trainer)
    const own = trainers.indexOf(peers.self)
    const explains = own === 0 && members.some(({ node }) => node !== members[0]!.node)
    if (own < 0 || (network.trustedAddress === undefined && !explains)) return 'node'
    const answers = await askOfDeviceGroups(trainers.toSpliced(own, 1), signal)
    const networks = answers.map((answer): NodeNetwork => JSON.parse(answer)).toSpliced(own, 0, network)
    if (networks.every(({ trustedAddress }) => trustedAddress !== undefined)) return 'all'
    if (explains) this.#explainNoSpan(members, networks)
    return 'node'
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
  form(generation: Generation, plan: Plan): Promise<Grouping | undefined> {
    return this.#inTurn(() => this.#form(generation, plan))
  }

  async #form(generation: Generation, plan: Plan): Promise<Grouping | undefined> {
    const { record, rank, signal } = generation
    const { members } = record
    const offers = new Offers(this.#init, generation)
    const triesToSpan = plan.devices === 'all'
    const candidates = withDeviceSums(plan.spec, members).filter(({ node }) => triesToSpan || node === members[rank]!.node)
    const mates = candidates.includes(members[rank]!) ? candidates : []
    const { library = '', ...unable } = mates.length > 1 ? await this.#probe() : {}
    if (unable.reason !== undefined) this.#reportHost(generation, unable.level ?? 'warn', unable.reason)
    const trainers = mates.map(mate => mate.trainer)
    this.#votes.begin(record.generation, trainers, signal)
    const libraries = await offers.words('offered', library)
    if (triesToSpan && libraries.every(other => other === library && other !== '')) {
      const problem = await this.#span(generation, offers, library)
      signal.throwIfAborted()
      if (problem === undefined) return { groups: [[...members.keys()]], own: this.#group }
      await this.#close()
      if (rank === 0) this.#report(generation, 'warn', `the nodes exchange their gradients over the mesh, because ${problem}`)
    }
    return plan.isSplit ? undefined : await this.#formOnNodes(generation, offers, libraries)
  }

  /** Forms one group of all ranks. @returns the reason if that has failed on any of them */
  async #span(generation: Generation, offers: Offers, library: string): Promise<string | undefined> {
    const { run, network, coordinator } = this.#init
    const { record, rank, signal } = generation
    const { members } = record
    const trainers = trainersOf(generation)
    const unreached = await this.#reachOthers(generation, offers, network!.trustedAddress!)
    if (unreached !== undefined) return unreached
    const inviting = rank === 0 ? run.engine.device.exchange!.invite!() : Promise.resolve(undefined)
    const own = await inviting.then(
      invitation => ({ invitation, problem: undefined }),
      ({ message }: Error) => ({ invitation: undefined, problem: message.slice(0, 200) })
    )
    const { invitation, problem: uninvited } = (await offers.values('invited', own))[0]!
    const nodes = Array.from(Map.groupBy(members, ({ node }) => node).values(), mates => mates.map(({ trainer }) => trainer))
    const span: MemberInit['span'] = {
      invitation: invitation ?? '',
      nodes,
      abandonVotes: () => this.#votes.abandon(record.generation),
      fault: error => {
        if (signal.aborted) return
        // If a member has died, the next generation has other trainers.
        this.#spanFailure = { reason: `a sum over the trusted network has failed: ${error.message}`, trainers }
        coordinator.reportFault(error)
      }
    }
    const failed = uninvited ?? (await offers.firstProblem('spanned', await this.#open(generation, [...members.keys()], span)))
    signal.throwIfAborted()
    if (failed !== undefined) {
      // All ranks have answered, so no death has caused this, and another attempt might take a minute too.
      this.#spanFailure = { reason: `${library} failed its test on the trusted network: ${failed}` }
      return this.#spanFailure.reason
    }
    this.path = library
    const ranks = `${members.length} ${run.part === undefined ? `trainers on ${nodes.length} nodes` : `replicas of shard ${run.part.index + 1}`}`
    if (rank === 0) this.#report(generation, 'info', `${ranks} sum their gradients through ${library} on the trusted network`)
    return undefined
  }

  /** Returns why the ranks cannot form one group, without asking their library. All get the same answer. */
  async #reachOthers(generation: Generation, offers: Offers, address: string): Promise<string | undefined> {
    const { record, rank } = generation
    const { members } = record
    const { reason, trainers } = this.#spanFailure ?? {}
    const hasFailed = reason !== undefined && (trainers === undefined || trainers === trainersOf(generation))
    let problem = hasFailed ? reason : undefined
    if (this.#init.run.engine.device.exchange!.invite === undefined) problem = "this engine's groups cannot span nodes"
    const listening = await openBeacon(address).catch(({ message }: Error) => {
      problem ??= `a trainer cannot listen on its trusted network: ${message}`
    })
    try {
      const all = await offers.values('beacons', { beacon: listening?.beacon })
      const firsts = members.flatMap(({ node }, other) => {
        const isFirst = node !== members[rank]!.node && members.findIndex(member => member.node === node) === other
        return (isFirst && all[other]!.beacon) || []
      })
      problem ??= (await Promise.all(firsts.map(beacon => problemReaching(beacon, address)))).find(found => found !== undefined)
      return await offers.firstProblem('reached', problem)
    } finally {
      listening?.close()
    }
  }

  /** Forms a group on each node that has several ranks with the same library. */
  async #formOnNodes(generation: Generation, offers: Offers, libraries: string[]): Promise<Grouping | undefined> {
    const { record, rank, signal } = generation
    const { members } = record
    const library = libraries[rank]!
    const offered = deviceGroupsOf(members, libraries).find(group => group.includes(rank))!
    const problem = offered.length > 1 ? await this.#open(generation, offered) : undefined
    const opened = await offers.words('opened', problem === undefined ? library : '')
    // A group is used only if it works on all its members.
    const broken = deviceGroupsOf(members, libraries).filter(group => group.some(member => opened[member] === ''))
    const working = libraries.map((name, member) => (broken.some(group => group.includes(member)) ? '' : name))
    const groups = deviceGroupsOf(members, working)
    if (offered.length > 1 && working[rank] !== '') {
      this.path = library
      const { spec } = this.#init.run.job
      const codec = codecBetweenGroups(spec)
      const across = groups.length > 1 && spec.strategy === 'allreduce' ? ', and each exchanges its slice with the other nodes' : ''
      const coded = codec === undefined ? '' : `; --codec ${codec} applies only between nodes`
      if (offered[0] === rank)
        this.#report(generation, 'info', `${offered.length} trainers sum their gradients through ${library}${across}${coded}`)
    } else {
      await this.#close()
      if (problem !== undefined) this.#reportHost(generation, 'warn', `${library} failed its test: ${problem}`)
    }
    signal.throwIfAborted()
    if (groups.length === members.length) return undefined
    if (groups.length === 1) return { groups, own: this.#group }
    const all = await offers.values('buckets', { buckets: this.#group && this.#init.run.engine.device.exchange!.buckets })
    const grouped = groups.filter(group => group.length > 1).flat()
    return { groups, own: this.#group, buckets: commonBuckets(grouped.map(member => all[member]!.buckets)) }
  }

  /** Tells the user, once, what a trusted network on all nodes would change. */
  #explainNoSpan(members: readonly GroupMember[], networks: NodeNetwork[]): void {
    const untrusted = members.find((_, rank) => networks[rank]?.trustedAddress === undefined)!
    const isPartly = networks.some(({ trustedAddress }) => trustedAddress !== undefined)
    if (this.#hasHinted || !(isPartly || networks.every(({ hasInfiniBand }) => hasInfiniBand))) return
    this.#hasHinted = true
    const partly = `the nodes exchange their gradients over the mesh, because ${untrusted.node} was started without --trusted-network`
    this.#init.reporter.event({ type: 'log', level: 'info', message: isPartly ? partly : INFINIBAND_HINT, node: members[0]!.node })
  }

  async #probe(): Promise<{ library?: string; reason?: string; level?: 'info' }> {
    const { engine, job, folder } = this.#init.run
    const isAskedFor = job.spec.exchange === 'device'
    const ordinary = (reason: string) => ({ reason, ...(!isAskedFor && { level: 'info' as const }) })
    if (engine.device.exchange === undefined || engine.device.resident === undefined || !engine.gradients.accumulates) {
      return ordinary('this engine cannot sum them on this device with this optimizer')
    }
    if (existsSync(join(folder, FOLDER, HUNG_FILE))) return { reason: HUNG_REASON }
    this.#isProbing = true
    try {
      const library = await engine.device.exchange.probe()
      return library === 'nccl' || isAskedFor ? { library } : ordinary('the model is not on a GPU')
    } catch (error) {
      return { reason: (error as Error).message }
    } finally {
      this.#isProbing = false
    }
  }

  /** @returns the reason if the group cannot be used */
  async #open({ record, rank, signal }: Generation, ranks: number[], span?: MemberInit['span']): Promise<string | undefined> {
    const { run, clock, reporter, logger } = this.#init
    const parent = join(run.folder, FOLDER)
    const folder = join(parent, `${record.generation}-${span === undefined ? ranks[0] : `all${run.part?.index ?? ''}`}`)
    await mkdir(folder, { recursive: true })
    // All members have left their earlier groups, because they have sent their libraries.
    const isFirstOfNode = ranks.find(other => record.members[other]!.node === record.members[rank]!.node) === rank
    for (const name of isFirstOfNode ? await readdir(parent) : []) {
      if (Number.parseInt(name, 10) < record.generation) await rm(join(parent, name), { recursive: true, force: true })
    }
    this.#group = new DeviceGroup({
      engine: run.engine.device.exchange!,
      votes: this.#votes,
      trainers: ranks.map(member => record.members[member]!.trainer),
      rank: ranks.indexOf(rank),
      tail: run.arenas.gradients.subarray(-TAIL),
      timeoutMs: run.job.spec.stepTimeout || scaledByLoad(COLLECTIVE_TIMEOUT_MS),
      clock,
      signal,
      span,
      restart: error => reporter.failed(error),
      giveUp() {
        if (span !== undefined) return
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
    await this.#init.run.engine.device.exchange!.probe().catch(() => {})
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

/** It includes the holders of other parts, because the death of one also makes a sum fail. */
function trainersOf({ whole }: Generation): string {
  return whole.members.map(member => member.trainer).join()
}

/** These listeners outlive a stage of a script, so they must not hold on to its run. */
function votesAmong(peers: DeviceGroupsInit['peers']): Votes {
  const votes = new Votes(peers.self, (to, message) => peers.send(to, message))
  peers.on('message', (from, message) => message.type === 'vote' && votes.receive(from, message))
  peers.on('change', (peer, connected) => connected || votes.disconnected(peer))
  return votes
}
