// The rules for a script's results on the node that has submitted it, whose machine also has them in the project and the run folder.
import type { Mesh } from '../../../mesh/index.ts'
import type { LocalJob } from '../agent/local-job.ts'
import type { Block } from '../records.ts'
import { snapshotChain, snapshotOf } from '../snapshot-names.ts'
import { isInput, liveOffers, offersOf } from './offers.ts'
import { isOld, LARGE_FILE_BYTES } from './old-versions.ts'

/** For this long after a job's end, its submitter does not go away without a copy of the results. */
const COPYING_MS = 86_400_000
/** Less space than this is not worth a replica. */
const MIN_SPARE_BYTES = 64 * 2 ** 20

const sizeOf = (blocks: readonly Block[]): number => blocks.reduce((sum, block) => sum + block.bytes, 0)

/** Whether a job trains a script whose user is on the machine of this node. */
export function isUsersNode({ record, outline }: LocalJob, peer: string): boolean {
  return record.kind === undefined && outline.runsScript === true && record.submitter === peer && record.upload === undefined
}

/** Whether a job may end before another node has its results. Small ones arrive too soon for that to matter. */
export function mayCopyLater(job: LocalJob, peer: string): boolean {
  return isUsersNode(job, peer) && sizeOf([...job.files.values()].filter(({ name }) => job.kind.resultFiles.test(name))) >= LARGE_FILE_BYTES
}

/** Returns the names of the results with which a job has ended on its submitter `peer`, and which none of the `others` has yet. */
export function uncopiedResults(mesh: Pick<Mesh, 'records'>, job: LocalJob, peer: string, others: readonly string[]): string[] {
  if (job.result?.state !== 'done' || Date.now() - job.result.finished > COPYING_MS || !isUsersNode(job, peer)) return []
  const offers = offersOf(mesh, job)
  const heldBy = (nodes: readonly string[]) =>
    offers.flatMap(({ holder, blocks }) => (nodes.includes(holder) ? blocks.map(b => b.name) : []))
  const [own, elsewhere] = [heldBy([peer]), heldBy(others)]
  const chain = snapshotChain([...own, ...elsewhere])
  const isResult = (name: string) => (snapshotOf(name) === undefined ? job.kind.resultFiles.test(name) : chain.includes(name))
  return own.filter(name => isResult(name) && !elsewhere.includes(name))
}

/** Whether the submitter can do without a file once the job is fetched. The model has no folder, and stays for the jobs that use it. */
export function isSpare(job: LocalJob, name: string): boolean {
  return name.includes('/') && !isInput(job, name)
}

/** Returns this node's spare files if they are large, and one other node has them all. A part of a snapshot would pass for an earlier one. */
export function spareFiles(mesh: Mesh, job: LocalJob): Block[] {
  const own = [...job.files.values()].filter(({ name }) => isSpare(job, name))
  if (sizeOf(own) < MIN_SPARE_BYTES) return []
  const current = own.filter(({ name }) => !isOld(job, name))
  const hasAll = (blocks: Block[]) => current.every(({ name, cid }) => blocks.some(block => block.name === name && block.cid === cid))
  return liveOffers(mesh, job).some(({ blocks }) => hasAll(blocks)) ? own : []
}
