// Keeps one history of a job whose sides have trained apart:
//
// 1. A coordinator without a quorum opens a branch, which has its own registers. A node votes only on its own history, and sees only that
//    history's generations and files.
// 2. Each node publishes a standing: its branch, whether that has finished, and the step that it had when it met another branch.
// 3. A node takes over a higher standing. It first copies the winner's files and a checkpoint with at least its own steps. It then stops
//    its trainers and deletes its later files. If the winner dies now, the node opens a branch from the copy.
//
// A node gives way without that copy if the winner cannot write a checkpoint within five minutes, or if its own disk has no room.
import { randomBytes } from 'node:crypto'
import { pause, repeat } from '../../../common/index.ts'
import { Coordinator } from '../../actors.ts'
import { branchOf, type Fork, isShared, type Parting, partingOf, TRUNK } from '../../branch-lineage.ts'
import { nodesSupporting } from '../../compatibility.ts'
import {
  afterGivingWay,
  meetingOf,
  ON_TRUNK,
  outranks,
  overruling,
  raised,
  rankOfFinished,
  rivalsOf,
  type Standing,
  stepToCopy,
  withFork
} from '../../coordinator/branches-core.ts'
import { checkpointOf, snapshotOf } from '../../records.ts'
import type { LocalJob } from '../local-job.ts'
import type { LocalWorkers } from '../local-workers.ts'
import type { JobVoters } from '../voters.ts'
import { BranchCopies, type BranchCopy } from './copies.ts'
import { countsSnapshots, stepHeld, stepSaved } from './held-steps.ts'
import { type BranchResultsInit, judgeRivalResult, settleResult } from './results.ts'
import { ownStanding, publishStanding, renewStanding } from './standings.ts'

const CHECK_INTERVAL_MS = 200
/** The delay after a copy has failed. */
const RETRY_DELAY_MS = 2000

type BranchesInit = BranchResultsInit & { workers: LocalWorkers; voters: JobVoters }

/** Opens the branches of jobs, and moves this node to the branch that is kept. coordinator/branches-core.ts has the rules. */
export class Branches {
  readonly #init: BranchesInit
  readonly #copies: BranchCopies
  /** The jobs in which this node has given up a branch for a copy of another. */
  readonly #copied = new WeakSet<LocalJob>()
  readonly #meetings = new WeakMap<LocalJob, string>()
  readonly #busy = new WeakSet<LocalJob>()

  constructor(init: BranchesInit) {
    this.#init = init
    this.#copies = new BranchCopies(init)
  }

  start(): (() => void)[] {
    const { clock, jobs, logger } = this.#init
    const stopComparing = repeat(clock, CHECK_INTERVAL_MS, () => {
      for (const job of jobs.values()) {
        if ((job.standings.size === 0 && job.rivalResult === undefined) || this.#busy.has(job)) continue
        this.#busy.add(job)
        this.#compare(job)
          .catch(error => logger.warn(`cannot compare the branches of job ${job.record.job}: ${error.message}`))
          .finally(() => this.#busy.delete(job))
      }
    })
    return [stopComparing, this.#copies.serve()]
  }

  /** Returns the step from which this node continues alone if it loses the branch that it has given way to. */
  copiedStep(job: LocalJob): number | undefined {
    return this.#copied.has(job) ? stepSaved(job) : undefined
  }

  /** Opens a branch, unless this node knows better by now. */
  open(job: LocalJob, fork: Omit<Fork, 'id' | 'parent'>): void {
    const { mesh, voters } = this.#init
    const id = randomBytes(4).toString('hex')
    const trained = job.group === undefined ? (job.outline.resumes?.step ?? fork.step) : fork.step
    const step = countsSnapshots(job) ? stepSaved(job) : trained
    const standing = withFork(this.#own(job), { ...fork, id, step })
    if (standing === undefined || job.isChangingBranch || voters.next(job).generation !== fork.generation) return
    const missing = voters.of(job).filter(voter => !fork.voters.includes(voter))
    this.#enter(job, standing)
    if (missing.length === 0) return
    const problem = missing.every(voter => mesh.alive().includes(voter) && mesh.capabilities(voter)?.storageFault)
      ? 'store a vote'
      : 'be reached'
    const place = fork.voters.includes(mesh.peer) ? mesh.peer : fork.voters.join(', ')
    const cause = `${missing.join(', ')} cannot ${problem}, so the job continues from ${unitOf(job)} ${step} on ${place}, as branch ${id}`
    job.add({ type: 'log', level: 'warn', message: `${cause}; if both sides train, the one that gets further is kept`, node: mesh.peer })
  }

  #own(job: LocalJob): Standing {
    return ownStanding(this.#init.mesh, job)
  }

  /** A branch whose nodes are down is no rival, because nobody could continue it. One that has finished needs no continuing. */
  #rivals(job: LocalJob): [string, Standing][] {
    const live = nodesSupporting(this.#init.mesh, job.record.requires)
    const finished = [...job.standings].filter(([, standing]) => standing.finished > 0 && this.#own(job).finished === 0)
    return rivalsOf(this.#own(job), new Map([...live.map(peer => [peer, job.standings.get(peer) ?? ON_TRUNK] as const), ...finished]))
  }

  /** Names all that the choice between this node's branch and its rivals depends on, except for their steps. */
  #meeting(job: LocalJob): string {
    const { branch, result, ending, finishedBranch, rivalResult } = job
    const rivals = this.#rivals(job)
    const finished = rivals.map(([, standing]) => standing.finished)
    return JSON.stringify([meetingOf(rivals), finished, branch, result?.state, ending, finishedBranch, rivalResult?.result.state])
  }

  async #compare(job: LocalJob): Promise<void> {
    const { mesh } = this.#init
    renewStanding(mesh, job)
    await judgeRivalResult(this.#init, job)
    await job.cleanup
    // The result that is about to be published belongs to the present branch.
    if (job.ending && job.result === undefined) return
    const [rivals, meeting] = [this.#rivals(job), this.#meeting(job)]
    if (meeting !== this.#meetings.get(job) && (rivals.length > 0 || job.result !== undefined)) await this.#raise(job)
    this.#meetings.set(job, meeting)
    if (rivals.length === 0) return await settleResult(this.#init, job)
    const [own, [winner, standing]] = [this.#own(job), rivals[0]!]
    if (!outranks(standing, own) || job.rivalResult?.result.state === 'failed') return
    const hasFailed = standing.finished === 0 && own.outlived.includes(branchOf(standing.lineage))
    if (hasFailed && job.result === undefined) publishStanding(mesh, job, overruling(own, standing))
    else if (this.#divergence(job, standing) === undefined) await this.#giveWay(job, winner, standing)
    else await this.#copyAndGiveWay(job, winner, standing, meeting)
  }

  async #raise(job: LocalJob): Promise<void> {
    const { mesh } = this.#init
    const step = await stepHeld(this.#init, job)
    const result = job.result?.state === 'done' && (job.result.branch ?? TRUNK) === job.branch ? job.result : undefined
    const rank = rankOfFinished(result?.step ?? step, job.record.submitter === mesh.peer)
    publishStanding(mesh, job, raised(this.#own(job), step, result !== undefined || job.finishedBranch === job.branch ? rank : 0))
  }

  /** Returns the point after which this node has trainers or files that another history must not get, if it has any. */
  #divergence(job: LocalJob, other: Standing): Parting | undefined {
    const parting = partingOf(job.lineage, other.lineage)
    const hasOwnFiles = [...job.files.keys()].some(name => (checkpointOf(name) ?? snapshotOf(name)) && !isShared(name, parting))
    // A side that has all trainers needs no new generation, so the snapshots of the last shared one may be its own too.
    const wentOn = this.#own(job).step > parting.step + 1 && !job.lineage.some(fork => fork.generation === parting.generation)
    const hasDiverged = wentOn || hasOwnFiles || this.#init.voters.next(job).generation > parting.generation
    return hasDiverged ? { ...parting, generation: parting.generation - Number(wentOn) } : undefined
  }

  /** This node's branch trains on during the copy, so nothing has to be undone if the winner dies or the meeting changes. */
  async #copyAndGiveWay(job: LocalJob, winner: string, standing: Standing, meeting: string): Promise<void> {
    const { mesh, clock, closed, jobs, logger } = this.#init
    const branch = branchOf(standing.lineage)
    const nodes = this.#rivals(job).flatMap(([node, { lineage }]) =>
      branchOf(lineage) === branch && mesh.alive().includes(node) ? node : []
    )
    if (nodes.length === 0) return
    const isOutdated = (): boolean => closed.aborted || !jobs.has(job.record.job) || this.#meeting(job) !== meeting
    const outdated = new AbortController()
    const stopWatching = repeat(clock, CHECK_INTERVAL_MS, () => isOutdated() && outdated.abort())
    try {
      const step = stepToCopy(this.#own(job), standing, await stepHeld(this.#init, job))
      const copy = await this.#copies.fetch(job, { branch, nodes, step, signal: outdated.signal })
      if (isOutdated()) return
      if (copy === undefined) publishStanding(mesh, job, overruling(this.#own(job), standing))
      else await this.#giveWay(job, winner, standing, copy)
    } catch (error) {
      if (!outdated.signal.aborted) logger.warn(`job ${job.record.job}: cannot copy ${nameOf(standing)} yet: ${(error as Error).message}`)
      // The pause rejects when there is something new to decide.
      await pause(clock, RETRY_DELAY_MS, outdated.signal).catch(() => {})
    } finally {
      stopWatching()
      await this.#copies.clear(job)
    }
  }

  /** The standing is published after the deletion, so a node that dies on the way gives way again after its restart. */
  async #giveWay(job: LocalJob, winner: string, standing: Standing, copy?: BranchCopy): Promise<void> {
    const { mesh, voters, files, runtime } = this.#init
    const [own, parting] = [this.#own(job), partingOf(job.lineage, standing.lineage)]
    const divergence = this.#divergence(job, standing)
    let reached = own.step
    job.isChangingBranch = true
    try {
      if (copy !== undefined) reached = Math.max(job.result?.state === 'failed' ? job.result.step : 0, await stepHeld(this.#init, job))
      if (divergence !== undefined) await this.#discard(job, divergence)
      this.#enter(job, afterGivingWay(own, standing))
      for (const group of copy?.groups ?? []) voters.learn(group)
      if (copy !== undefined) await files.take(job, copy.blocks)
      if (stepSaved(job, copy?.blocks ?? []) > 0) this.#copied.add(job)
    } finally {
      job.isChangingBranch = false
      job.coordinator?.end()
      job.coordinator = undefined
      job.coordinatedElsewhere = true
      await runtime.deactivate(Coordinator, job.record.job)
    }
    if (reached <= parting.step) return
    const progress = standing.finished > 0 ? 'has finished' : `has reached ${unitOf(job)} ${copy?.held ?? standing.step}`
    const kept = `the job keeps ${nameOf(standing)} of ${winner}, which ${progress}`
    const message = `${kept}; ${unitOf(job)}s ${parting.step + 1} to ${reached} of ${nameOf(own)} on ${mesh.peer} are discarded with their files`
    job.add({ type: 'log', level: 'warn', message, node: mesh.peer })
    this.#init.logger.warn(`job ${job.record.job}: ${mesh.withHostNames(message)}`)
  }

  async #discard(job: LocalJob, parting: Parting): Promise<void> {
    const { workers, files } = this.#init
    job.coordinator?.end()
    await workers.dismissAll(job)
    await files.discard(job, name => !isShared(name, parting))
    await workers.removeWorkingFiles(job)
  }

  #enter(job: LocalJob, standing: Standing): void {
    const { mesh, voters, files } = this.#init
    publishStanding(mesh, job, standing)
    voters.followLineage(job)
    files.followLineage(job)
  }
}

function unitOf(job: LocalJob): string {
  return countsSnapshots(job) ? 'snapshot' : 'step'
}

function nameOf({ lineage }: Standing): string {
  return lineage.length === 0 ? 'the original history' : `branch ${branchOf(lineage)}`
}
