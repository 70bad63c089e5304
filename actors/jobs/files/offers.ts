import { z } from 'zod'
import { checkFormatVersion, MalformedError, UnreachableError } from '../../../common/index.ts'
import type { Mesh } from '../../../mesh/index.ts'
import type { LocalJob } from '../agent/local-job.ts'
import type { JobKind } from '../kind.ts'
import { type Block, decodeOrUndefined, MAX_FILE_BYTES } from '../records.ts'

/** An offer of version 1 is a bare list of files. A later version is an object with a `format` field. */
const OFFER_FORMAT = 1
const offerSchema = z
  .array(z.object({ name: z.string(), cid: z.string().max(128), bytes: z.int().nonnegative().max(MAX_FILE_BYTES) }))
  .max(256)

/** Whether nodes exchange a file of this name. A peer must not be able to name any other file in a job's folder. */
export function isExchanged({ resultFiles, otherFiles }: JobKind, name: string): boolean {
  return (
    /^checkpoints\/\d{1,16}\/(state\.safetensors|manifest\.json)$/.test(name) || resultFiles.test(name) || otherFiles?.test(name) === true
  )
}

/** The files of a job that a node offers. @throws MalformedError if the payload is not an offer, or is one of a newer version */
export function readOffer(payload: Uint8Array, kind: JobKind): Block[] {
  const offer = decodeOrUndefined(payload)
  checkFormatVersion('the file offer', (offer as { format?: unknown } | null | undefined)?.format, OFFER_FORMAT)
  const { data } = offerSchema.safeParse(offer)
  if (!data?.every(block => isExchanged(kind, block.name))) throw new MalformedError('the file offer is not a valid list of files')
  return data
}

/** Returns every node's latest offer for a job, including the offers of nodes that are down. */
export function offersOf(
  { records }: Pick<Mesh, 'records'>,
  job: Pick<LocalJob, 'record' | 'kind'>
): { holder: string; blocks: Block[] }[] {
  return records
    .list('job-files')
    .filter(r => r.key.startsWith(`${job.record.job}/`))
    .flatMap(r => {
      try {
        return [{ holder: r.author, blocks: readOffer(r.payload, job.kind) }]
      } catch {
        // The reason was logged once, when the offer arrived.
        return []
      }
    })
}

/** Returns the names of the files that a complete checkpoint needs. */
export function partsOf(checkpoint: string): string[] {
  return ['state.safetensors', 'manifest.json'].map(part => `checkpoints/${checkpoint}/${part}`)
}

/** Returns the checkpoints that are complete among these files, newest first. */
export function completeCheckpoints(files: Iterable<string>): string[] {
  const names = new Set(files)
  const checkpoints = new Set([...names].flatMap(name => /^checkpoints\/([^/]+)\//.exec(name)?.[1] ?? []))
  return [...checkpoints]
    .filter(checkpoint => partsOf(checkpoint).every(name => names.has(name)))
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
  for (const { holder, blocks } of offersOf(mesh, job)) {
    const [latest = ''] = missing.includes(holder) ? completeCheckpoints(blocks.map(b => b.name)) : []
    if (latest > newest) throw new UnreachableError(`waiting for node ${holder}, which holds checkpoint ${latest}`)
  }
}
