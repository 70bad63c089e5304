/**
 * Runs a script on the ranks of one generation. It is what torchrun's agents and their rendezvous do together. The worker of rank 0 leads,
 * but holds nothing that the job needs: if it dies, the next generation has another rank 0, which starts from the newest snapshot.
 */
import { setTimeout as sleep } from 'node:timers/promises'
import { InvalidParametersError, NotFoundError } from '../../../common/index.ts'
import { counted } from '../../../common/text/index.ts'
import type { Entry } from '../../../files/projects/index.ts'
import type { WorkerNotice } from '../../../jobs/index.ts'
import type { ScriptRecord } from '../records.ts'
import { type Resumption, resumptionOf } from '../restarts/arguments-core.ts'
import { describeCost, describeExit, describeFiles, describeResumption, describeUnfit } from '../restarts/messages.ts'
import { type OwnFiles, Saves } from '../restarts/saves.ts'
import { chooseLayout, mergeSizes, NO_SIZES } from '../restarts/sizes-core.ts'
import { CHECKPOINT_VARIABLE } from '../types.ts'
import type { Counts, Prepared, Start } from './calls.ts'
import { CheckpointFolders } from './checkpoint-folders.ts'
import { RankCalls, type Send } from './rank-calls.ts'
import { devicesOf, isComplete, membersOf, numbered, type Rank } from './ranks-core.ts'
import { type Outcome, Supervisor } from './supervisor.ts'
import { WorkingFolders } from './working-folders.ts'

const RETRY_DELAY_MS = 200
const WAIT_INTERVAL_MS = 1000
/** The user is warned when an error has kept the script from starting for this long. */
const WARN_AFTER_MS = 60_000

export interface LeaderInit {
  record: ScriptRecord
  /** All members of the generation. */
  ranks: Rank[]
  /** The job's folder on this node. */
  folder: string
  files: OwnFiles
  /** Returns the latest generation. A change of voters starts one with the same members, in which this leader continues. */
  generation(): number
  /** @param after - the newest snapshot of earlier attempts */
  nextSnapshotName(after: string | undefined): string
  call: Send
  notify(notice: WorkerNotice): Promise<void>
  /** Called when the script could be restarted without a loss of work. */
  onSaved(): void
  log(level: 'info' | 'warn', message: string): void
}

export class Leader {
  /** Resolves once the script has been stopped after {@link end}, or the job has ended. */
  readonly ended: Promise<void>
  /** Why the script cannot start in this generation, if it cannot. */
  waits: string | undefined
  readonly #init: LeaderInit
  readonly #ending = new AbortController()
  #calls: RankCalls
  #members: Rank[]
  /** Those of the members that had a rank in the latest attempt. */
  #ranks: Rank[] = []
  #sizes = NO_SIZES
  #isRunning = false
  /** Whether the latest attempt was told to resume from what may be only its settings, and whether it has then found no checkpoint. */
  #doubt: 'none' | 'open' | 'confirmed' = 'none'

  /** @param after - resolves when the previous leader in this process has ended */
  constructor(init: LeaderInit, after?: Promise<void>) {
    this.#init = init
    this.#members = init.ranks
    this.#calls = new RankCalls(init.call, this.#ending.signal)
    this.ended = Promise.resolve(after).then(() => this.#lead())
  }

  /** The current attempt. */
  get attempt(): string {
    return this.#calls.attempt
  }

  get isEnding(): boolean {
    return this.#ending.signal.aborted
  }

  /** Stops the script on all ranks, after a last snapshot if that is possible. */
  end(): Promise<void> {
    this.#ending.abort()
    return this.ended
  }

  /** Continues in another generation if that would give the script the same ranks, and returns whether it does. */
  continueWith(members: Rank[]): boolean {
    const isSame = membersOf(members) === membersOf(this.#members)
    const hasSameRanks = isComplete(members, this.#init.record.spec) && membersOf(this.#choose(members)) === membersOf(this.#ranks)
    if (this.isEnding || !(isSame || (this.#isRunning && hasSameRanks))) return false
    this.#members = members
    return true
  }

  /** Starts the script again and again, until it succeeds, it has failed too often, or the generation ends. */
  async #lead(): Promise<void> {
    const { record, notify, log } = this.#init
    let outcome: Outcome
    let blockedSince: number | undefined
    while (!this.isEnding) {
      try {
        // A script also ends when one of its nodes dies or is stopped. The outcome is its own only if every rank could start again.
        const prepared = await this.#prepare(outcome === 'succeeded' ? this.#ranks : this.#members)
        if (outcome === 'succeeded') return await notify({ type: 'finished', samples: 0, step: 0 })
        this.#sizes = mergeSizes([this.#sizes, ...prepared.flatMap(({ counts }) => counts?.sizes ?? [])])
        const failure = outcome && this.#judge(outcome)
        const counts = nextCounts(prepared, failure !== undefined)
        if (failure !== undefined && counts.failures > record.spec.maxRestarts) return await this.#fail(failure)
        if (failure !== undefined) log('warn', `${failure}; restart ${counts.failures} of ${record.spec.maxRestarts}`)
        this.#ranks = this.#choose(this.#members)
        if (this.#ranks.length === 0) return await this.#waitForDevices()
        const supervisor = await this.#start(prepared, counts)
        blockedSince = undefined
        this.#isRunning = true
        outcome = await supervisor.run().finally(() => (this.#isRunning = false))
      } catch (error) {
        if (error instanceof InvalidParametersError) return await this.#fail(error.message)
        outcome = undefined
        blockedSince ??= performance.now()
        if (performance.now() - blockedSince > WARN_AFTER_MS) {
          log('warn', `the script cannot start yet: ${(error as Error).message}`)
          blockedSince = Number.POSITIVE_INFINITY
        }
        await sleep(RETRY_DELAY_MS)
      }
    }
  }

  #prepare(ranks: readonly Rank[]): Promise<Prepared[]> {
    this.#calls = new RankCalls(this.#init.call, this.#ending.signal)
    const request = { generation: this.#init.generation(), members: membersOf(this.#members) }
    return Promise.all(ranks.map(rank => this.#calls.unlessEnding(rank, 'prepare', request)))
  }

  /** Returns the failure, unless the way in which the job has restarted the script may have caused it. */
  #judge(exit: Exclude<Outcome, 'succeeded' | undefined>): string | undefined {
    const { log } = this.#init
    const [failure, size] = [describeExit(exit, this.#init.record.spec.isPlain), this.#ranks.length]
    if (this.#doubt === 'open' && exit.lastError.startsWith('FileNotFoundError')) {
      this.#doubt = 'confirmed'
      log('warn', failure)
      return undefined
    }
    if (this.#sizes.working.includes(size)) return failure
    this.#sizes = mergeSizes([this.#sizes, { working: [], failing: [size] }])
    const advice = 'name the sizes that work with --world-sizes or --nnodes'
    log('warn', `${failure}; this was the script's first start with ${counted(size, 'rank')}, so the job avoids that size; ${advice}`)
    return undefined
  }

  /** Returns the members on which the script starts, which are none if no size fits. */
  #choose(members: Rank[]): Rank[] {
    const layout = chooseLayout(devicesOf(members), this.#init.record.spec, this.#sizes) ?? []
    return numbered(members.filter(({ nodeRank, localRank }) => localRank < (layout[nodeRank] ?? 0)))
  }

  async #waitForDevices(): Promise<void> {
    const { record, onSaved, log } = this.#init
    this.waits = `waits for more devices, because ${describeUnfit(this.#members.length, this.#sizes, record.spec)}`
    log('warn', `the job ${this.waits}`)
    // The queue adds a node only to a script that has nothing to lose.
    for (; !this.isEnding; await sleep(WAIT_INTERVAL_MS)) onSaved()
    this.waits = undefined
  }

  /** Gives every node the newest snapshot, and starts the script on all ranks. */
  async #start(prepared: Prepared[], next: Counts): Promise<Supervisor> {
    const { record, folder, files, nextSnapshotName, notify, onSaved, log } = this.#init
    const [ranks, calls, preparedAt] = [this.#ranks, this.#calls, performance.now()]
    const nodes = ranks.filter(rank => rank.localRank === 0)
    const ofRanks = prepared.filter((_, i) => ranks.some(({ trainer }) => trainer === this.#members[i]!.trainer))
    const known = [...new Set(prepared.flatMap(own => own.snapshots))].sort().reverse()
    const working = new WorkingFolders(nodes.length, (node, method, request) => calls.transfer(nodes[node]!, method, request))
    const [cluster, restored] = await Promise.all([this.#findRoutes(ranks, ofRanks), this.#restore(nodes, known), working.restore()])
    this.#ending.signal.throwIfAborted()

    // The first size is the user's choice, so a failure with it is the script's own.
    if (this.#sizes.working.length === 0) this.#sizes = { working: [ranks.length], failing: [] }
    const counts = { ...next, sizes: this.#sizes }
    const processes = record.spec.perNode ? nodes : ranks
    const found = restored[0]!.length === 0 ? '' : `, with ${describeFiles(restored[0]!)} in ${CHECKPOINT_VARIABLE}`
    const what = record.spec.isPlain
      ? `the script on ${nodes[0]!.node}`
      : `${counted(processes.length, 'process', 'processes')} on ${counted(nodes.length, 'node')}`
    log('info', `starting ${what}${found}`)
    this.#reportChanges(prepared, counts, performance.now() - preparedAt)
    const start: Start = { cluster, counts, trainers: ranks.map(rank => rank.trainer), restartArgs: this.#restartArgs(counts) }
    const saves = new Saves(record.spec, files, counts)
    await Promise.all(processes.map(rank => calls.call(rank, 'start', start)))

    const snapshots = new CheckpointFolders(
      {
        folder,
        nextName: () => nextSnapshotName(known[0]),
        list: node => calls.call(nodes[node]!, 'poll', { folder: true }).then(({ folder }) => folder!.entries),
        read: (node, part) => calls.call(nodes[node]!, 'read', part, 60_000),
        merge: (node, request) => calls.transfer(nodes[node]!, 'merge', request),
        offer: (names, waits) => notify({ type: 'files', names, waits })
      },
      restored
    )
    return new Supervisor({ ranks: processes, worldSize: ranks.length, counts, calls, working, saves, onSaved, log }, snapshots)
  }

  #reportChanges(prepared: Prepared[], { restarts }: Counts, restoreMs: number): void {
    const { record, log } = this.#init
    const costs = prepared.flatMap(({ counts, cost }) => (counts?.restarts === restarts - 1 ? (cost ?? []) : []))
    const [cost] = costs.sort((a, b) => a.unsavedMs - b.unsavedMs)
    if (cost !== undefined) log('info', describeCost({ ...cost, pausedMs: cost.pausedMs + restoreMs }))
    const [size, devices] = [this.#ranks.length, this.#members.length]
    if (size < devices)
      log('warn', `the job uses ${size} of its ${devices} devices, because ${describeUnfit(devices, this.#sizes, record.spec)}`)
  }

  #restartArgs({ restarts, shrunkTo }: Counts): string[] {
    const { record, files, log } = this.#init
    if (record.spec.restartArgs === undefined) return []
    let resumption: Resumption = resumptionOf(record.spec.restartArgs, files.disk(restarts, shrunkTo))
    if (resumption.args === undefined || !resumption.isDoubtful) this.#doubt = 'none'
    else if (this.#doubt === 'confirmed') resumption = { missing: 'a checkpoint' }
    else this.#doubt = 'open'
    if (restarts > 0 || record.spec.resume !== undefined) log(resumption.args ? 'info' : 'warn', describeResumption(resumption))
    return resumption.args ?? []
  }

  /** @throws InvalidParametersError if no address of this machine can be reached by all ranks */
  async #findRoutes(ranks: Rank[], prepared: Prepared[]): Promise<Start['cluster']> {
    const nodes = ranks.filter(rank => rank.localRank === 0)
    const { hosts, port } = prepared[0]!
    const routes = await Promise.all(nodes.map(rank => this.#calls.unlessEnding(rank, 'probe', { hosts, port })))
    const master = hosts.find(host => routes.every(own => host in own))
    if (master === undefined) {
      const fewest = routes.reduce((a, b) => (Object.keys(b).length < Object.keys(a).length ? b : a))
      throw new InvalidParametersError(
        `${nodes[routes.indexOf(fewest)]!.node} cannot connect to ${ranks[0]!.node} at ${hosts.join(' or ')}, port ${port}; ` +
          "a script's ranks connect directly and on any port, so open the firewall between them, or choose nodes with --where"
      )
    }
    // Rank 0 and the other ranks on its node are reached at the address that was probed.
    return ranks.map(({ rank, nodeRank }) => ({ host: nodeRank === 0 ? master : routes[nodeRank]![master]!, port: prepared[rank]!.port }))
  }

  /** Restores the newest snapshot that a live node holds, and returns each node's listing. */
  async #restore(nodes: Rank[], [newest, ...older]: string[]): Promise<Entry[][]> {
    const restore = async (snapshot: string | null): Promise<Entry[][]> => {
      const results = await Promise.allSettled(nodes.map(rank => this.#calls.unlessEnding(rank, 'restore', { snapshot })))
      return results.map(result => (result.status === 'fulfilled' ? result.value : rethrow(result.reason)))
    }
    if (newest === undefined) return await restore(null)
    // A node that has just joined may not have heard yet who holds the snapshot.
    for (const snapshot of [newest, newest, newest, ...older]) {
      try {
        const restored = await restore(snapshot)
        if (snapshot !== newest) this.#init.log('warn', 'the nodes that held the newest checkpoint are gone, so an earlier one is used')
        return restored
      } catch (error) {
        if (!(error instanceof NotFoundError)) throw error
        await sleep(WAIT_INTERVAL_MS)
      }
    }
    throw new NotFoundError('no live node holds a checkpoint of the job; start one of its earlier nodes again')
  }

  #fail(message: string): Promise<void> {
    return this.#init.notify({ type: 'failed', message, mends: 'nothing' })
  }
}

/** Every rank remembers the counts, so that they survive the loss of a leader. */
function nextCounts(prepared: readonly Prepared[], hasFailed: boolean): Counts {
  const known = prepared.flatMap(({ counts }) => counts ?? [])
  const restarts = Math.max(0, ...known.map(counts => counts.restarts + 1))
  const shrunkTo = known.find(counts => counts.restarts === restarts - 1)?.shrunkTo
  return { ...(shrunkTo && { shrunkTo }), restarts, failures: Math.max(0, ...known.map(counts => counts.failures)) + Number(hasFailed) }
}

function rethrow(error: unknown): never {
  throw error
}
