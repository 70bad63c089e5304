import { z } from 'zod'
import { checkFormatVersion, MalformedError, UnreachableError } from '../../common/index.ts'
import type { Mesh } from '../../mesh/index.ts'
import { type FileWithHistory, historySchema } from '../abandoned-checkpoints.ts'
import type { LocalJob } from '../agent/local-job.ts'
import { CHECKPOINT_NAME, checkpointFiles, checkpointOf, MANIFEST_FILE, PART_FILE, STATE_FILE } from '../checkpoint-names.ts'
import type { JobKind } from '../kind.ts'
import { type Block, branchId, branchOf, decodeOrUndefined, isShared, MAX_FILE_BYTES, TRUNK } from '../records.ts'

/** An offer of version 1 is a bare list of files. A later version is an object with a `format` field. */
const OFFER_FORMAT = 1
/** About as many files fit into a record. */
const MAX_OFFERED_FILES = 512
const offerSchema = z
  .array(
    z.object({
      name: z.string(),
      cid: z.string().max(128),
      bytes: z.int().nonnegative().max(MAX_FILE_BYTES),
      branch: branchId.optional(),
      history: historySchema.optional()
    })
  )
  .max(MAX_OFFERED_FILES)

/** A file in an offer, with the branch that its holder follows. */
type OfferedBlock = z.infer<typeof offerSchema>[number]
type OfferedJob = Pick<LocalJob, 'record' | 'kind'> & Partial<Pick<LocalJob, 'lineage' | 'outline'>>

/** Whether nodes exchange a file of this name. A peer must not be able to name any other file in a job's folder. */
export function isExchanged({ resultFiles, otherFiles }: JobKind, name: string): boolean {
  const [, checkpoint = '', file = ''] = /^checkpoints\/([^/]+)\/([^/]+)$/.exec(name) ?? []
  const isCheckpoint = CHECKPOINT_NAME.test(checkpoint) && (file === STATE_FILE || file === MANIFEST_FILE || PART_FILE.test(file))
  return isCheckpoint || resultFiles.test(name) || otherFiles?.test(name) === true
}

/** The files of a job that a node offers. @throws MalformedError if the payload is not an offer, or is one of a newer version */
export function readOffer(payload: Uint8Array, kind: JobKind): OfferedBlock[] {
  const offer = decodeOrUndefined(payload)
  checkFormatVersion('the file offer', (offer as { format?: unknown } | null | undefined)?.format, OFFER_FORMAT)
  const { data } = offerSchema.safeParse(offer)
  if (!data?.every(block => isExchanged(kind, block.name))) throw new MalformedError('the file offer is not a valid list of files')
  return data
}

export function isInput({ outline }: OfferedJob, name: string): boolean {
  return outline?.inputs?.some(input => input.name === name) === true
}

/** Whether an offered file belongs to the history that this node follows. */
function isOfHistory(job: OfferedJob, { name, branch = TRUNK }: OfferedBlock): boolean {
  const { lineage = [] } = job
  return branch === branchOf(lineage) || isInput(job, name) || lineage.some(fork => fork.parent === branch && isShared(name, fork))
}

/** Returns every node's latest offer for a job, including the offers of nodes that are down, but without the files of other branches. */
export function offersOf({ records }: Pick<Mesh, 'records'>, job: OfferedJob): { holder: string; blocks: (Block & FileWithHistory)[] }[] {
  return records
    .list('job-files')
    .filter(r => r.key.startsWith(`${job.record.job}/`))
    .flatMap(r => {
      try {
        const blocks = readOffer(r.payload, job.kind).filter(block => isOfHistory(job, block))
        return [{ holder: r.author, blocks: blocks.map(({ branch: _, ...block }) => block) }]
      } catch {
        // The reason was logged once, when the offer arrived.
        return []
      }
    })
}

/** Returns the offers of the other live nodes, and those of clients, which offer the inputs of their jobs. */
export function liveOffers(mesh: Pick<Mesh, 'records' | 'alive' | 'peer'>, job: LocalJob): ReturnType<typeof offersOf> {
  const alive = new Set(mesh.alive({ withClients: true }))
  return offersOf(mesh, job).filter(({ holder }) => holder !== mesh.peer && alive.has(holder))
}

/** Returns the checkpoints that are complete among these files, newest first. */
export function completeCheckpoints(files: Iterable<string>): string[] {
  return [...Map.groupBy(files, checkpointOf)]
    .flatMap(([checkpoint, names]) =>
      checkpoint && checkpointFiles(checkpoint, names).every(name => names.includes(name)) ? checkpoint : []
    )
    .sort()
    .reverse()
}

/**
 * Keeps a job from losing progress while a mesh restarts: a node that has not returned yet may hold its newest checkpoint.
 *
 * @param newest - the newest available checkpoint
 * @throws UnreachableError if a missing node holds a newer checkpoint
 */
export function checkMissing(mesh: Pick<Mesh, 'records' | 'missing'>, job: LocalJob, newest = ''): void {
  const missing = mesh.missing()
  const offers = offersOf(mesh, job).map(({ holder, blocks }) => ({ holder, names: blocks.map(block => block.name) }))
  // The parts of a checkpoint may be on different nodes.
  const newer = completeCheckpoints(offers.flatMap(({ names }) => names)).filter(checkpoint => checkpoint > newest)
  for (const { holder, names } of offers.filter(offer => missing.includes(offer.holder))) {
    const latest = newer.find(checkpoint => names.some(name => checkpointOf(name) === checkpoint))
    if (latest !== undefined) throw new UnreachableError(`waiting for node ${holder}, which holds checkpoint ${latest}`)
  }
}
