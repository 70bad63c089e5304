import { type Clock, InvalidParametersError, type Logger, NoQuorumError, pause } from '../../../common/index.ts'
import type { Mesh } from '../../../mesh/index.ts'
import { address, DRAINING, type RecoverOptions, type Runtime } from '../../runtime/index.ts'
import { strategyNamed } from '../../training/strategies/index.ts'
import { Job } from '../actors.ts'
import { nodesSupporting } from '../compatibility.ts'
import { quorumOf, votersOf } from '../coordinator/group.ts'
import { catchUp, composeVoterChange, hasStarted, hasTrainers, needsNewVoters, nextRegister } from '../coordinator/voter-change.ts'
import type { Files } from '../files/file-exchange.ts'
import { type GroupRecord, generationKey, groupRecord, voterReport } from '../records.ts'
import type { JobRecovery } from '../types.ts'
import type { LocalJob } from './local-job.ts'

const PROPOSAL_TIMEOUT_MS = 5000
const RETRY_DELAY_MS = 200
/** A voter is replaced after it has been gone for this long, so that a quick restart does not interrupt training twice. */
const REPLACE_AFTER_MS = 10_000
/** How long a recovery listens for generations that this node has missed. */
const CATCH_UP_TIMEOUT_MS = 1000
/** A recovery may first have to complete proposals of the lost voters. It gives up after this many generations. */
const MAX_RECOVERY_ATTEMPTS = 8

export interface JobVotersInit {
  mesh: Mesh
  runtime: Runtime
  clock: Clock
  logger: Logger
  files: Pick<Files, 'beginning'>
  /** Passes a decided record to this node's trainers. */
  learned(group: GroupRecord): void
}

/** Keeps the voters of this node's jobs on nodes that run. job/voter-change.ts explains the protocol. */
export class JobVoters {
  readonly #init: JobVotersInit
  /** Records that changed the voters of jobs that had not started. They are no group of trainers, so `LocalJob.group` omits them. */
  readonly #unstarted = new WeakMap<LocalJob, GroupRecord>()
  /** Since when each job has needed new voters. */
  readonly #dueSince = new WeakMap<LocalJob, number>()

  constructor(init: JobVotersInit) {
    this.#init = init
  }

  /** Returns the live nodes that have not announced that they are stopping, and that support the features which a job requires. */
  staying(requires?: readonly string[]): string[] {
    const { mesh } = this.#init
    return nodesSupporting(mesh, requires).filter(peer => mesh.capabilities(peer)?.labels[DRAINING] === undefined)
  }

  /** Returns the nodes that have left the mesh permanently. */
  left(): string[] {
    return this.#init.mesh.members().flatMap(member => (member.state === 'left' ? [member.peer] : []))
  }

  /** Returns the latest record of a job that this node knows. */
  latest(job: LocalJob): GroupRecord | undefined {
    return job.group ?? this.#unstarted.get(job)
  }

  /** Remembers a decided record, and returns whether it is a newer group of trainers. */
  remember(job: LocalJob, group: GroupRecord): boolean {
    if (group.generation <= (this.latest(job)?.generation ?? 0)) return false
    if (hasStarted(group)) job.group = group
    else this.#unstarted.set(job, group)
    return hasStarted(group)
  }

  /** Returns the voters of a job's next generation. Asynchronous jobs and jobs that have ended have none. */
  of(job: LocalJob): string[] {
    if (job.result !== undefined || !strategyNamed(job.record.spec.strategy).synchronous) return []
    return nextRegister(job.record, this.latest(job)).voters
  }

  /**
   * Keeps an asynchronous job, which has no generations, from resuming on a restarted node while the nodes that ran it last are down. Those
   * nodes hold the job's actor, and they may have a checkpoint that this node has not heard of.
   *
   * @throws NoQuorumError that names the nodes to wait for
   */
  async checkMayResume(job: LocalJob): Promise<void> {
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
    // In the other states the coordinator is about to form a generation, which gets new voters anyway.
    const isSteady = (): boolean => ['running', 'waiting'].includes(job.coordinator?.status().state ?? '')
    if (voters.length === 0 || !needsNewVoters(voters, this.staying(job.record.requires)) || this.#missing(job).length > 0 || !isSteady()) {
      this.#dueSince.delete(job)
      return
    }
    const since = this.#dueSince.get(job) ?? clock.now()
    this.#dueSince.set(job, since)
    if (clock.now() - since < REPLACE_AFTER_MS) return
    this.#dueSince.delete(job)
    this.#change(job, { staying: this.staying(job.record.requires), forced: false, reason: 'new voters' }).catch(error =>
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
        await this.#change(job, { staying: successors, forced: false, reason: 'a voter is stopping', signal })
      } catch (error) {
        await pause(clock, RETRY_DELAY_MS, signal).catch(() => Promise.reject(error))
      }
    }
  }

  /**
   * Lets a job continue whose generations or actor have permanently lost their quorum.
   *
   * @throws InvalidParametersError if the job needs no recovery, or if `force` is not set; the message then names the missing nodes
   */
  async recover(job: LocalJob, { force, signal }: RecoverOptions): Promise<JobRecovery> {
    const { mesh, runtime, learned } = this.#init
    const id = job.record.job
    if (job.result !== undefined) throw new InvalidParametersError(`job ${id} has ended (${job.result.state}) and needs no recovery`)
    if (this.of(job).length > 0) {
      const latest = (): GroupRecord | undefined => this.latest(job)
      const peers = mesh.alive()
      await catchUp({
        job: job.record,
        agreement: mesh.agreement,
        latest,
        learned,
        peers,
        timeoutMs: CATCH_UP_TIMEOUT_MS,
        wait: true,
        signal
      })
    }
    const actor = await runtime.recover(address(Job.name, id), { force, rebuild: true, ...(signal && { signal }) })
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
      generation = (
        await this.#change(job, { staying: this.staying(job.record.requires), forced: true, reason: 'recovered by force', signal })
      ).generation
    }
    return {
      job: id,
      generation,
      epoch: actor.missing.length > 0 && actor.epoch > 0 ? actor.epoch : null,
      missing: missing.map(peer => ({ peer, host: mesh.hostName(peer) }))
    }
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
    const { mesh, files, learned } = this.#init
    const { staying, forced, reason, signal } = change
    const id = job.record.job
    if (staying.length === 0) throw new NoQuorumError(`no node can vote on job ${id} because all of them are stopping`)
    const start = await files.beginning(job).catch((error: Error) => error)
    const latest = this.latest(job)
    const { generation, voters: recorded } = nextRegister(job.record, latest)
    const alive = mesh.alive()
    const { voters, needed } = quorumOf(id, recorded, alive, this.left())
    const survivors = voters.filter(voter => alive.includes(voter)).length
    const successors = votersOf(id, [], staying)
    const deciders = forced && survivors === 0 ? { voters: successors } : { voters, quorum: forced ? survivors : needed }
    const { value, mine } = await mesh.agreement.propose(generationKey(id, generation), {
      ...deciders,
      outsider: true,
      learners: [...successors, ...(latest?.members.map(member => member.node) ?? [])],
      alive: () => mesh.alive(),
      choose: answers => {
        const reports = new Map(answers.map(({ peer, report }) => [peer, voterReport.decode(report)]))
        return groupRecord.encode(composeVoterChange({ job: job.record, latest, staying, reports, start, forced, reason }))
      },
      deadline: PROPOSAL_TIMEOUT_MS,
      ...(signal && { signal })
    })
    const group = groupRecord.decode(value)
    learned(group)
    if (mine && hasTrainers(group)) job.add({ type: 'generation', job: id, generation, members: group.members.map(m => m.trainer), reason })
    return group
  }
}
