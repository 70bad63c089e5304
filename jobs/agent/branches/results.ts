// Decides what the end of one branch means for the others. A stop ends all of them, but a failure ends only its own.
import { branchOf, partingOf, TRUNK } from '../../branch-lineage.ts'
import { outliving } from '../../coordinator/branches-core.ts'
import type { Files } from '../../files/file-exchange.ts'
import { type JobResult, samplesOf } from '../../records.ts'
import type { Retention } from '../../retention/retention.ts'
import type { JobCompletion } from '../completion.ts'
import type { JobDirectory } from '../job-directory.ts'
import type { AgentContext, LocalJob } from '../local-job.ts'
import { stepHeld } from './held-steps.ts'
import { ownStanding, publishStanding } from './standings.ts'

/** A branch's result may arrive this long before the standings of its nodes. */
const STANDING_TIMEOUT_MS = 10_000

export type BranchResultsInit = AgentContext & { files: Files; completion: JobCompletion; directory: JobDirectory; retention: Retention }

/** Ends the job with the result of another branch, unless this node trains a history of its own. */
export async function judgeRivalResult(node: BranchResultsInit, job: LocalJob): Promise<void> {
  const { mesh, clock, directory } = node
  const rival = job.rivalResult
  if (rival === undefined) return
  const { branch = TRUNK, state, message } = rival.result
  const goesOn = await hasOwnHistory(node, job, branch)
  if (job.rivalResult !== rival || (goesOn === undefined && clock.now() - rival.at < STANDING_TIMEOUT_MS)) return
  if (!goesOn) return directory.end(job, rival.result)
  // A finished branch wins, and ends the job here once it has been copied.
  if (state === 'done') return
  job.rivalResult = undefined
  publishStanding(mesh, job, outliving(ownStanding(mesh, job), [branch]))
  const warning = `the job continues on ${mesh.peer}, although it has failed on the other side of the cut: ${message.split('; ')[0]}`
  job.add({ type: 'log', level: 'warn', message: warning, node: mesh.peer })
}

/** Whether this node has gone on apart from a branch. It is undefined if that branch is unknown here. */
async function hasOwnHistory(node: BranchResultsInit, job: LocalJob, branch: string): Promise<boolean | undefined> {
  if (branch === job.branch) return false
  const standings = [...job.standings.values()]
  const theirs = branch === TRUNK ? [] : standings.find(({ lineage }) => branchOf(lineage) === branch)?.lineage
  if (theirs === undefined) return standings.some(({ discarded }) => discarded.includes(branch)) || undefined
  const isTheirAncestor = theirs.some(fork => fork.parent === job.branch)
  return !isTheirAncestor || (await stepHeld(node, job)) > partingOf(job.lineage, theirs).step + 1
}

/** Gives an ended job the result of the branch that was kept, which may have none yet. Call it only while there is no rival. */
export async function settleResult(node: BranchResultsInit, job: LocalJob): Promise<void> {
  const { mesh, completion, directory, retention } = node
  const [{ result, branch }, published] = [job, completion.publishedResult(job)]
  if (result === undefined || published === undefined) return
  if ((published.branch ?? TRUNK) === branch) {
    job.result = published
    retention.correctResult(job)
  } else if ((result.branch ?? TRUNK) === branch) completion.publishResult(job, result)
  else if (job.hasOutlived(result)) {
    publishStanding(mesh, job, outliving(ownStanding(mesh, job), [result.branch ?? TRUNK]))
    await directory.reopen(job)
    directory.learnResult(job, published)
  } else if (result.state !== 'done' && ownStanding(mesh, job).finished === 0) await endKeptBranch(node, job, result)
}

async function endKeptBranch({ mesh, files, completion }: BranchResultsInit, job: LocalJob, result: JobResult): Promise<void> {
  const { branch, group } = job
  // Only the nodes that train a branch know whether it outlives the failure.
  const hasTrained = (group?.branch ?? TRUNK) === branch && group?.members.some(({ node }) => node === mesh.peer)
  if (result.state === 'failed' && !hasTrained) return
  const { checkpoint, ...start } = await files.beginning(job)
  const samples = samplesOf(start, job.outline.epochSize)
  const advises = result.state === 'failed' && checkpoint !== undefined
  const message = (advises && job.kind.checkpoints?.failureMessage(job.record, result.message, checkpoint)) || result.message
  completion.publishResult(job, { ...result, message, branch, step: start.step, samples, checkpoint })
}
