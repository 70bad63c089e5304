// The rules for a script's results on the node that has submitted it, whose machine also has them in the project and the run folder.

import { snapshotChain, snapshotOf } from '../../files/snapshots/names.ts'
import type { Mesh } from '../../mesh/index.ts'
import type { LocalJob } from '../agent/local-job.ts'
import { checkpointOf } from '../checkpoint-names.ts'
import type { Block } from '../records.ts'
import { isTrainedPiece } from '../tensor-names.ts'
import { completeCheckpoints, offersOf } from './offers.ts'
import { LARGE_FILE_BYTES } from './old-versions.ts'

/** For this long after a job's end, its submitter does not go away without a copy of the results. */
const COPYING_MS = 86_400_000

const sizeOf = (blocks: readonly Block[]): number => blocks.reduce((sum, block) => sum + block.bytes, 0)

/** Whether a job trains a script whose user is on the machine of this node. */
export function isUsersNode({ record, outline }: LocalJob, peer: string): boolean {
  return record.kind === undefined && outline.runsScript === true && record.submitter === peer && record.upload === undefined
}

/** Whether a job may end before another node has its results. Small ones arrive too soon for that to matter. */
export function mayCopyLater(job: LocalJob, peer: string): boolean {
  return isUsersNode(job, peer) && sizeOf([...job.files.values()].filter(({ name }) => job.kind.resultFiles.test(name))) >= LARGE_FILE_BYTES
}

/** Whether a job's submitter may leave {@link savedStateAmong} its files to another node. */
export function mayFreeCopy(job: LocalJob): boolean {
  return job.result?.state === 'done' && isUsersNode(job, job.record.submitter)
}

/** Returns the files of the newest snapshot and the newest checkpoint, and the trained tensors of a model that is stored in pieces. */
export function savedStateAmong(files: readonly Block[]): Block[] {
  const names = files.map(({ name }) => name)
  const [chain, [newest = '']] = [snapshotChain(names), completeCheckpoints(names)]
  return files.filter(({ name }) => chain.includes(name) || checkpointOf(name) === newest || isTrainedPiece(name))
}

/**
 * Returns the names of the results that `peer` has and none of the `others`, if the job has just ended on that node as its submitter, or if
 * the submitter may have left them to it.
 */
export function uncopiedResults(mesh: Pick<Mesh, 'records'>, job: LocalJob, peer: string, others: readonly string[]): string[] {
  const handsBack = mayFreeCopy(job) && others.includes(job.record.submitter)
  const hasJustEnded = job.result?.state === 'done' && Date.now() - job.result.finished <= COPYING_MS
  if (!handsBack && !(hasJustEnded && isUsersNode(job, peer))) return []
  const offers = offersOf(mesh, job)
  const heldBy = (nodes: readonly string[]) =>
    offers.flatMap(({ holder, blocks }) => (nodes.includes(holder) ? blocks.map(b => b.name) : []))
  const [own, elsewhere] = [heldBy([peer]), heldBy(others)]
  if (handsBack) {
    const saved = new Set(savedStateAmong(offers.flatMap(({ blocks }) => blocks)).map(({ name }) => name))
    return own.filter(name => saved.has(name) && !elsewhere.includes(name))
  }
  const chain = snapshotChain([...own, ...elsewhere])
  const isResult = (name: string) => (snapshotOf(name) === undefined ? job.kind.resultFiles.test(name) : chain.includes(name))
  return own.filter(name => isResult(name) && !elsewhere.includes(name))
}
