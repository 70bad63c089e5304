import { randomBytes } from 'node:crypto'
import { readdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { repeat } from '../../../common/index.ts'
import { keptNames } from '../abandoned-checkpoints.ts'
import { Coordinator } from '../actors.ts'
import { branchOf, type Fork, isShared, type Parting, partingOf, TRUNK } from '../branch-lineage.ts'
import { BRANCHES_FEATURE, nodesSupporting, releaseOf, supports } from '../compatibility.ts'
import { afterGivingWay, meetingOf, ON_TRUNK, outranks, raised, rivalsOf, type Standing, withFork } from '../coordinator/branches-core.ts'
import type { Files } from '../files/file-exchange.ts'
import { completeCheckpoints } from '../files/offers.ts'
import { checkpointOf, samplesOf, snapshotOf } from '../records.ts'
import type { WorkerState } from '../worker.ts'
import type { JobCompletion } from './completion.ts'
import type { AgentContext, LocalJob } from './local-job.ts'
import type { LocalWorkers } from './local-workers.ts'
import { publishStanding, renewStanding } from './standings.ts'
import type { JobVoters } from './voters.ts'

const CHECK_INTERVAL_MS = 200
/** A worker that does not report its step in this time counts as lost. It is long, because the worker's branch may be discarded then. */
const STATUS_TIMEOUT_MS = 120_000

type BranchesInit = AgentContext & { files: Files; workers: LocalWorkers; voters: JobVoters; completion: JobCompletion }

/** Opens the branches of jobs, and moves this node to the branch that is kept. coordinator/branches-core.ts has the rules. */
export class Branches {
  readonly #init: BranchesInit
  readonly #meetings = new WeakMap<LocalJob, string>()
  readonly #busy = new WeakSet<LocalJob>()

  constructor(init: BranchesInit) {
    this.#init = init
  }

  start(): () => void {
    const { clock, jobs, logger } = this.#init
    return repeat(clock, CHECK_INTERVAL_MS, () => {
      for (const job of jobs.values()) {
        if (job.standings.size === 0 || this.#busy.has(job)) continue
        this.#busy.add(job)
        this.#compare(job)
          .catch(error => logger.warn(`cannot compare the branches of job ${job.record.job}: ${error.message}`))
          .finally(() => this.#busy.delete(job))
      }
    })
  }

  /** Whether the job's kind and all these voters can give up a branch. */
  arePossible({ outline }: Pick<LocalJob, 'outline'>, voters: readonly string[]): boolean {
    const { mesh } = this.#init
    const isOutdated = (peer: string): boolean => releaseOf(mesh, peer) !== undefined && !supports(mesh, peer, [BRANCHES_FEATURE])
    return outline.generations?.mayBranch === true && !voters.some(isOutdated)
  }

  /** Opens a branch, unless this node knows better by now. */
  open(job: LocalJob, fork: Omit<Fork, 'id' | 'parent'>): void {
    const { mesh, voters } = this.#init
    const id = randomBytes(4).toString('hex')
    const step = job.group === undefined ? (job.outline.resumes?.step ?? fork.step) : fork.step
    const standing = withFork(this.#own(job), { ...fork, id, step })
    if (standing === undefined || job.isChangingBranch || voters.next(job).generation !== fork.generation) return
    const missing = voters.of(job).filter(voter => !fork.voters.includes(voter))
    this.#enter(job, standing)
    if (missing.length === 0) return
    const cause = `${missing.join(', ')} cannot be reached, so the job continues from step ${step} on ${mesh.peer}, as branch ${id}`
    job.add({ type: 'log', level: 'warn', message: `${cause}; if both sides train, the one that gets further is kept`, node: mesh.peer })
  }

  #own(job: LocalJob): Standing {
    return job.standings.get(this.#init.mesh.peer) ?? ON_TRUNK
  }

  /** A branch whose nodes are down is no rival, because nobody could continue it. One that has finished needs no continuing. */
  #rivals(job: LocalJob): [string, Standing][] {
    const live = nodesSupporting(this.#init.mesh, job.record.requires)
    const finished = [...job.standings].filter(([, standing]) => standing.finished > 0 && this.#own(job).finished === 0)
    return rivalsOf(this.#own(job), new Map([...live.map(peer => [peer, job.standings.get(peer) ?? ON_TRUNK] as const), ...finished]))
  }

  async #compare(job: LocalJob): Promise<void> {
    const { mesh } = this.#init
    renewStanding(mesh, job)
    await job.cleanup
    const rivals = this.#rivals(job)
    const meeting = `${meetingOf(rivals)} ${job.result?.state} ${job.finishedBranch}`
    if (meeting !== this.#meetings.get(job) && (rivals.length > 0 || job.result !== undefined)) {
      const step = await this.#stepHeld(job)
      const isDone = job.finishedBranch === job.branch || (job.result?.state === 'done' && (job.result.branch ?? TRUNK) === job.branch)
      const finished = isDone ? 1 + Number(job.record.submitter === mesh.peer) : 0
      publishStanding(mesh, job, raised(this.#own(job), step, finished))
    }
    this.#meetings.set(job, meeting)
    const [best] = rivals
    if (best === undefined) await this.#settleResult(job)
    else if (outranks(best[1], this.#own(job))) await this.#giveWay(job, ...best)
  }

  /** Returns the highest step from which this node could continue. */
  async #stepHeld(job: LocalJob): Promise<number> {
    const { mesh, files } = this.#init
    await files.discovered(job)
    const hosts = [...job.workers.values()].map(worker => worker.host).filter(host => host.ready)
    const answers = await Promise.allSettled(hosts.map(host => host.call('status', null, mesh.peer, { deadline: STATUS_TIMEOUT_MS })))
    const live = answers.map(answer => (answer.status === 'fulfilled' ? (answer.value as WorkerState).progress.step : 0))
    return Math.max(Number.parseInt(completeCheckpoints(keptNames(job.files.values()))[0] ?? '0', 10), ...live)
  }

  /** The standing is published last, so a node that dies on the way gives way again after its restart. */
  async #giveWay(job: LocalJob, winner: string, standing: Standing): Promise<void> {
    const { mesh, voters, runtime } = this.#init
    const [own, parting] = [this.#own(job), partingOf(job.lineage, standing.lineage)]
    const hasOwnFiles = [...job.files.keys()].some(name => (checkpointOf(name) ?? snapshotOf(name)) && !isShared(name, parting))
    // A side that has all trainers needs no new generation, so the snapshots of the last shared one may be its own too.
    const wentOn = own.step > parting.step + 1 && !job.lineage.some(fork => fork.generation === parting.generation)
    const hasDiverged = wentOn || hasOwnFiles || voters.next(job).generation > parting.generation
    job.isChangingBranch = true
    try {
      if (hasDiverged) await this.#discard(job, { ...parting, generation: parting.generation - Number(wentOn) })
      this.#enter(job, afterGivingWay(own, standing))
      job.coordinator?.end()
      job.coordinator = undefined
      job.coordinatedElsewhere = true
    } finally {
      job.isChangingBranch = false
    }
    if (own.step > parting.step) {
      const progress = standing.finished > 0 ? 'has finished' : `has reached step ${standing.step}`
      const kept = `the job keeps ${nameOf(standing)} of ${winner}, which ${progress}`
      const message = `${kept}; steps ${parting.step + 1} to ${own.step} of ${nameOf(own)} on ${mesh.peer} are discarded with their files`
      job.add({ type: 'log', level: 'warn', message, node: mesh.peer })
      this.#init.logger.warn(`job ${job.record.job}: ${mesh.withHostNames(message)}`)
    }
    await runtime.deactivate(Coordinator, job.record.job)
  }

  async #discard(job: LocalJob, parting: Parting): Promise<void> {
    const { workers, files } = this.#init
    await workers.dismissAll(job)
    await files.discard(job, name => !isShared(name, parting))
    // Workers keep their working files in hidden folders, and make them again from the job's files.
    for (const entry of await readdir(job.folder, { withFileTypes: true }).catch(() => [])) {
      if (entry.isDirectory() && entry.name.startsWith('.')) await rm(join(job.folder, entry.name), { recursive: true, maxRetries: 3 })
    }
  }

  #enter(job: LocalJob, standing: Standing): void {
    const { mesh, voters, files } = this.#init
    publishStanding(mesh, job, standing)
    voters.followLineage(job)
    files.followLineage(job)
  }

  /** Gives an ended job the result of the branch that was kept. If another branch has stopped the job, the kept one has none yet. */
  async #settleResult(job: LocalJob): Promise<void> {
    const { completion, files } = this.#init
    const [{ result, branch }, published] = [job, completion.publishedResult(job)]
    if (result === undefined || published === undefined) return
    if ((published.branch ?? TRUNK) === branch) job.result = published
    else if ((result.branch ?? TRUNK) === branch) completion.publishResult(job, result)
    else if (result.state !== 'done' && this.#own(job).finished === 0) {
      const { checkpoint, ...start } = await files.beginning(job)
      const samples = samplesOf(start, job.outline.epochSize)
      const advises = result.state === 'failed' && checkpoint !== undefined
      const message = (advises && job.kind.checkpoints?.failureMessage(job.record, result.message, checkpoint)) || result.message
      completion.publishResult(job, { ...result, message, branch, step: start.step, samples, checkpoint })
    }
  }
}

function nameOf({ lineage }: Standing): string {
  return lineage.length === 0 ? 'the original history' : `branch ${branchOf(lineage)}`
}
