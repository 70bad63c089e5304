import { address, DRAINING, type RecoverOptions } from '../../actors/index.ts'
import { FencedError, GradmeshError, InvalidParametersError, NoQuorumError, pause } from '../../common/index.ts'
import { Job } from '../actors.ts'
import { nodesSupporting } from '../compatibility.ts'
import { quorumOf, votersOf } from '../coordinator/group.ts'
import { composeVoterChange, hasStarted, hasTrainers, needsNewVoters, nextRegister } from '../coordinator/voter-change.ts'
import { VOTING_REASONS } from '../events/generation-cause.ts'
import { generationEvent } from '../events/generation-event.ts'
import type { Files } from '../files/file-exchange.ts'
import {
  branchOf,
  type GroupRecord,
  generationKey,
  groupRecord,
  includesGroup,
  parseGenerationKey,
  type Start,
  voterReport
} from '../records.ts'
import type { JobRecovery } from '../types.ts'
import type { AgentContext, LocalJob } from './local-job.ts'
import type { LocalWorkers } from './local-workers.ts'

const PROPOSAL_TIMEOUT_MS = 5000
const RETRY_DELAY_MS = 200
/** A voter is replaced after it has been gone for this long, so that a quick restart does not interrupt training twice. */
const REPLACE_AFTER_MS = 10_000
/** A further voter is added after this long, by when the coordinator has started a trainer on its node if it wants one. */
const ADD_AFTER_MS = 1500
/** How long this node listens for generations that this node has missed. */
const CATCH_UP_TIMEOUT_MS = 1000
/** A recovery may first have to complete proposals of the lost voters. It gives up after this many generations. */
const MAX_RECOVERY_ATTEMPTS = 8
/** At most this many nodes are asked for a generation. */
const MAX_ASKED = 32
/** The prefix of the keys of the consensus registers that hold the generations of jobs. */
const GENERATION_KEY_PREFIX = 'job/'
/** The registers of this many generations before the latest one are kept for nodes that lag behind. */
const KEPT_GENERATIONS = 8

type JobVotersInit = AgentContext & { files: Files; workers: LocalWorkers }

/** Votes on the generations of jobs, learns them, and keeps their voters on live nodes (see coordinator/voter-change.ts). */
export class JobVoters {
  readonly #init: JobVotersInit
  /** Records that changed the voters of jobs that had not started. They are no group of trainers, so `LocalJob.group` omits them. */
  readonly #unstarted = new WeakMap<LocalJob, GroupRecord>()
  /** Since when each job has needed new voters. */
  readonly #dueSince = new WeakMap<LocalJob, number>()

  constructor(init: JobVotersInit) {
    this.#init = init
  }

  /** Starts to vote and to learn decisions. Returns functions that unsubscribe. */
  start(): (() => void)[] {
    const { agreement, catchUp } = this.#init.mesh
    agreement.registerSeries(GENERATION_KEY_PREFIX)
    // Decisions from before this node restarted are not announced again, so they are read from its stored registers.
    for (const key of agreement.keys()) this.#decided(key, agreement.decided(key)?.value)
    return [
      catchUp.register({ groups: () => [...this.#init.jobs.values()].map(job => this.of(job)) }),
      agreement.registerReporter(GENERATION_KEY_PREFIX, key => this.#report(key)),
      agreement.onDecided((key, decision) => this.#decided(key, decision.value))
    ]
  }

  /** Returns the live nodes that have not announced that they are stopping, and that support the features which a job requires. */
  staying(requires?: readonly string[]): string[] {
    const { mesh } = this.#init
    return nodesSupporting(mesh, requires).filter(peer => mesh.capabilities(peer)?.labels[DRAINING] === undefined)
  }

  /** Whether a node follows the same branch as this one, and can store a vote. */
  mayVote(job: LocalJob, peer: string): boolean {
    return job.isOnBranch(peer) && this.#init.mesh.capabilities(peer)?.storageFault === undefined
  }

  /** Returns the nodes that have left the mesh permanently. */
  left(): string[] {
    return this.#init.mesh.members().flatMap(member => (member.state === 'left' ? [member.peer] : []))
  }

  /** Returns the latest record of a job that this node knows. */
  latest(job: LocalJob): GroupRecord | undefined {
    return job.group ?? this.#unstarted.get(job)
  }

  /** Returns the register of a job's next generation. */
  next(job: LocalJob): ReturnType<typeof nextRegister> {
    return nextRegister(job.record, this.latest(job), job.lineage)
  }

  /** Finds the latest record of a job whose lineage has changed, and deletes the registers that are older than that lineage. */
  followLineage(job: LocalJob): void {
    const { agreement } = this.#init.mesh
    const latest = this.latest(job)
    if (latest !== undefined && !includesGroup(job.lineage, latest)) {
      job.group = undefined
      this.#unstarted.delete(job)
    }
    const oldest = branchOf(job.lineage, 0) ? job.lineage[0]!.generation - 1 : 0
    for (const key of agreement.keys()) {
      const parsed = parseGenerationKey(key)
      if (parsed?.job !== job.record.job) continue
      if (parsed.generation < oldest) agreement.forget(key)
      else this.#decided(key, agreement.decided(key)?.value)
    }
  }

  /**
   * Remembers a decided record, and sends a new group to its members on this node.
   *
   * @returns whether the record belongs to the history that this node follows
   */
  learn(group: GroupRecord): boolean {
    const job = this.#init.jobs.get(group.job)
    if (job === undefined || !includesGroup(job.lineage, group)) return false
    if (group.generation <= (this.latest(job)?.generation ?? 0)) return true
    if (hasStarted(group)) job.group = group
    else this.#unstarted.set(job, group)
    for (const { trainer, host } of job.workers.values()) {
      if (!group.members.some(member => member.trainer === trainer)) continue
      // A failed call may be dropped, because the reply to the worker's next heartbeat also carries the group.
      host.call('group', groupRecord.encode(group), this.#init.mesh.peer).catch(() => {})
    }
    return true
  }

  /**
   * Learns the generations that were decided after the latest one that this node knows, as far as the nodes that answer know them.
   *
   * @param peers - live nodes to ask, the most promising first; the voters of old generations may all have departed
   * @param options.wait - wait the whole timeout for a node that knows the generation, instead of believing a majority that does not
   */
  async catchUp(job: LocalJob, peers: readonly string[], options: { wait?: boolean; signal?: AbortSignal }): Promise<void> {
    // The generations before a fork may be forgotten, so the search begins at the last of them, and goes on even without it.
    const forked = job.lineage.at(-1)?.generation ?? 0
    for (let generation = forked - 1; ; generation++) {
      const { voters, ...next } = this.next(job)
      generation = Math.max(generation, next.generation)
      const asked = [...new Set([...voters.filter(voter => peers.includes(voter)), ...peers])].slice(0, MAX_ASKED)
      const key = generationKey(job.record.job, generation, branchOf(job.lineage, generation))
      try {
        const decision = await this.#init.mesh.agreement.learn(key, asked, { ...options, deadline: CATCH_UP_TIMEOUT_MS })
        if (decision !== undefined) this.learn(groupRecord.decode(decision.value))
      } catch (error) {
        // No node answered in time. That is safe, because a proposal finds whatever was decided.
        if (!(error instanceof GradmeshError)) throw error
      }
      // A node that has forgotten this generation answers with its latest one, which arrives as a separate decision.
      if (generation >= forked && (this.latest(job)?.generation ?? 0) < generation) return
    }
  }

  /** Returns the voters of a job's next generation. Asynchronous jobs and jobs that have ended have none. */
  of(job: LocalJob): string[] {
    if (job.result !== undefined || job.outline.generations === undefined) return []
    return this.next(job).voters
  }

  /** Returns where the job starts if no worker holds its state. @throws while that is not known */
  async resumePoint(job: LocalJob): Promise<Start> {
    await this.#checkMayResume(job)
    return await this.#init.files.beginning(job)
  }

  /**
   * Keeps an asynchronous job, which has no generations, from resuming on a restarted node while the nodes that ran it last are down. Those
   * nodes hold the job's actor, and they may have a checkpoint that this node has not heard of.
   *
   * @throws NoQuorumError that names the nodes to wait for
   */
  async #checkMayResume(job: LocalJob): Promise<void> {
    const { mesh, runtime } = this.#init
    const id = job.record.job
    const holders = runtime.voters(address(Job.name, id))
    const missing = mesh.missing()
    if (this.of(job).length > 0 || holders.length === 0) return
    if (holders.every(peer => missing.includes(peer))) {
      throw new NoQuorumError(`it last ran on ${this.#hosts(holders)}; start what is missing, or run: mesh recover ${id} --force`)
    }
    // A node that has just returned is a member before its list of checkpoints has arrived here.
    const others = holders.filter(peer => peer !== mesh.peer && mesh.alive().includes(peer))
    await Promise.all(others.map(peer => mesh.records.compare(peer)))
  }

  /** Replaces voters that have been gone for a while. The node that hosts the job's coordinator calls this periodically. */
  renew(job: LocalJob): void {
    const { clock, logger } = this.#init
    const voters = this.of(job)
    const staying = this.staying(job.record.requires).filter(peer => voters.includes(peer) || this.mayVote(job, peer))
    // In the other states the coordinator is about to form a generation, which gets new voters anyway.
    const isSteady = (): boolean => ['running', 'waiting'].includes(job.coordinator?.status().state ?? '')
    if (voters.length === 0 || !needsNewVoters(voters, staying) || this.#missing(job).length > 0 || !isSteady()) {
      this.#dueSince.delete(job)
      return
    }
    const since = this.#dueSince.get(job) ?? clock.now()
    this.#dueSince.set(job, since)
    const onlyAdds = voters.every(voter => staying.includes(voter))
    // The generation that admits a trainer on another node also brings its vote.
    const expectsTrainer = job.coordinator?.usage.slots.some(slot => !voters.includes(slot.split('/')[0]))
    if (clock.now() - since < (onlyAdds && !expectsTrainer ? ADD_AFTER_MS : REPLACE_AFTER_MS)) return
    this.#dueSince.delete(job)
    // A further voter is not worth the step that a vote would interrupt.
    if (onlyAdds && job.coordinator?.regroupBetweenSteps()) return
    this.#change(job, { staying, forced: false, reason: VOTING_REASONS.newVoters }).catch(error =>
      logger.debug(`the voters of job ${job.record.job} were not replaced: ${error.message}`)
    )
  }

  /**
   * Passes this node's vote on a job to the nodes that stay. It retries until `signal` is aborted.
   *
   * @param staying - returns the other nodes that are not stopping
   * @throws NoQuorumError if too few voters are alive, or else the last error before `signal` was aborted
   */
  async handOver(job: LocalJob, staying: () => string[], signal: AbortSignal): Promise<void> {
    const { mesh, clock } = this.#init
    while (this.of(job).includes(mesh.peer)) {
      const missing = this.#missing(job)
      if (missing.length > 0) throw new NoQuorumError(`it has no quorum without ${this.#hosts(missing)}`)
      const successors = this.staying(job.record.requires).filter(peer => staying().includes(peer))
      if (successors.length === 0) throw new NoQuorumError('no node that stays can run the job')
      try {
        await this.#change(job, { staying: successors, forced: false, reason: VOTING_REASONS.voterStops, signal })
      } catch (error) {
        await pause(clock, RETRY_DELAY_MS, signal).catch(() => Promise.reject(error))
      }
    }
  }

  /**
   * Lets a job continue whose generations or actor have permanently lost their quorum. Device time that only the missing nodes had
   * recorded is lost.
   *
   * @throws InvalidParametersError if the job needs no recovery, or if `force` is not set; the message then names the missing nodes
   */
  async recover(job: LocalJob, { force, signal }: RecoverOptions): Promise<JobRecovery> {
    const { mesh, runtime } = this.#init
    const id = job.record.job
    if (job.result !== undefined) throw new InvalidParametersError(`job ${id} has ended (${job.result.state}) and needs no recovery`)
    if (this.of(job).length > 0) await this.catchUp(job, mesh.alive(), { wait: true, signal })
    const actor = await runtime.recover(address(Job.name, id), { force, rebuild: true, signal })
    const missing = [...new Set([...this.#missing(job), ...actor.missing])]
    if (missing.length === 0) throw new InvalidParametersError(`job ${id} has a quorum and needs no recovery; mesh jobs shows its state`)
    if (!force) {
      throw new InvalidParametersError(
        `job ${id} has no quorum without ${this.#hosts(missing)}; start or reconnect what is missing, or add --force if it is gone permanently`
      )
    }
    let generation: number | null = null
    for (let attempt = 0; this.#missing(job).length > 0; attempt++) {
      if (attempt === MAX_RECOVERY_ATTEMPTS) throw new NoQuorumError(`the voters of job ${id} keep changing; try again`)
      const staying = this.staying(job.record.requires)
      generation = (await this.#change(job, { staying, forced: true, reason: 'recovered by force', signal })).generation
    }
    return {
      job: id,
      generation,
      epoch: actor.missing.length > 0 && actor.epoch > 0 ? actor.epoch : null,
      missing: missing.map(peer => ({ peer, host: mesh.hostName(peer) }))
    }
  }

  #decided(key: string, value: Uint8Array | undefined): void {
    if (value === undefined || parseGenerationKey(key) === undefined) return
    try {
      this.learn(groupRecord.decode(value))
      void this.#init.mesh.agreement.forgetPast(key, KEPT_GENERATIONS)
    } catch (error) {
      this.#init.logger.warn(`ignoring a decided group record: ${(error as Error).message}`)
    }
  }

  /** Builds the report for a Paxos promise. Before this node promises a generation, it freezes its workers in all earlier ones. */
  async #report(key: string): Promise<Uint8Array> {
    const parsed = parseGenerationKey(key)
    const job = parsed && this.#init.jobs.get(parsed.job)
    if (job && (job.isChangingBranch || !includesGroup(job.lineage, parsed))) throw new FencedError('this node follows another branch')
    return voterReport.encode(parsed && job ? await this.#init.workers.freeze(job, parsed.generation) : { trainers: [] })
  }

  /** Returns the unreachable voters of a job if the others are no quorum, and an empty list otherwise. */
  #missing(job: LocalJob): string[] {
    const alive = this.#init.mesh.alive()
    const recorded = this.of(job)
    if (recorded.length === 0) return []
    const { voters, needed } = quorumOf(job.record.job, recorded, alive, this.left())
    const missing = voters.filter(voter => !alive.includes(voter))
    return voters.length - missing.length < needed ? missing : []
  }

  #hosts(peers: readonly string[]): string {
    return peers.map(peer => this.#init.mesh.hostName(peer)).join(', ')
  }

  /** Proposes the next generation with voters from `staying`, and returns the record that was decided, which may be another node's. */
  async #change(job: LocalJob, change: { staying: string[]; forced: boolean; reason: string; signal?: AbortSignal }): Promise<GroupRecord> {
    const { mesh, files } = this.#init
    const { forced, reason, signal } = change
    const staying = change.staying.filter(peer => job.isOnBranch(peer))
    const id = job.record.job
    if (staying.length === 0) throw new NoQuorumError(`no node can vote on job ${id} because all of them are stopping`)
    const start = await files.beginning(job).catch((error: Error) => error)
    const latest = this.latest(job)
    const { generation, branch, voters: recorded } = this.next(job)
    const alive = mesh.alive()
    const { voters, needed } = quorumOf(id, recorded, alive, this.left())
    const survivors = voters.filter(voter => alive.includes(voter)).length
    const successors = votersOf(id, [], staying)
    const deciders = forced && survivors === 0 ? { voters: successors } : { voters, quorum: forced ? survivors : needed }
    const { value, mine } = await mesh.agreement.propose(generationKey(id, generation, branch), {
      ...deciders,
      outsider: true,
      learners: [...successors, ...(latest?.members.map(member => member.node) ?? [])],
      alive: () => mesh.alive(),
      choose: answers => {
        const reports = new Map(answers.map(({ peer, report }) => [peer, voterReport.decode(report)]))
        const { algorithm, replica } = job.outline.generations ?? {}
        const group = composeVoterChange({ job: job.record, algorithm, replica, latest, staying, reports, start, forced, reason })
        return groupRecord.encode({ ...group, branch })
      },
      deadline: PROPOSAL_TIMEOUT_MS,
      signal
    })
    const group = groupRecord.decode(value)
    this.learn(group)
    if (mine && hasTrainers(group)) job.add(generationEvent(id, generation, group.members, reason))
    return group
  }
}
