/** Presents the files that a job stores in pieces as whole ones. ../tensor-names.ts describes their format. */
import { readFile } from 'node:fs/promises'
import { resolve } from 'node:path'
import { z } from 'zod'
import { digestId } from '../../actors/index.ts'
import { checkFormatVersion, MAX_BULK_CHUNK, MalformedError, NotFoundError } from '../../common/index.ts'
import type { JobFile } from '../../files/job-files.ts'
import { type Extent, readExtents } from '../../system/disk/index.ts'
import type { LocalJob } from '../agent/local-job.ts'
import type { Block } from '../records.ts'
import { TENSOR_INDEX, TENSOR_PIECE } from '../tensor-names.ts'
import type { Files } from './file-exchange.ts'

const INDEX_FORMAT = 1
const count = z.int().nonnegative()
const indexSchema = z.object({ extents: z.array(z.tuple([z.string().regex(TENSOR_PIECE), count, count])) })

/** A file as clients see it. */
export interface WholeFile extends Block, Pick<JobFile, 'isEdited'> {
  /** The name of its index, if it is stored in pieces. */
  index?: string
}

type FileInPieces = WholeFile & { index: string }

/** Returns the files of a job, with whole ones in the place of pieces and indexes. */
export async function listWholeFiles(files: Files, job: LocalJob): Promise<WholeFile[]> {
  const stored = [...files.list(job), ...files.hiddenByEdits(job)]
  const whole: WholeFile[] = stored.filter(({ name }) => !TENSOR_PIECE.test(name) && !TENSOR_INDEX.test(name))
  const indexed = stored.flatMap(({ name: index }) => {
    const [, name, bytes, hash] = TENSOR_INDEX.exec(index) ?? []
    return name === undefined ? [] : { name, bytes: Number(bytes), cid: digestId(Buffer.from(hash!, 'hex')), index }
  })
  const edited = new Set(stored.flatMap(({ name, isEdited }: JobFile) => (isEdited && TENSOR_PIECE.test(name) ? name : [])))
  for (const versions of Map.groupBy(indexed, ({ name }) => name).values()) {
    const file = await availableAmong(files, job, versions)
    const extents = edited.size === 0 ? [] : await readIndex(files, job, file)
    whole.push(extents.some(([piece]) => edited.has(piece)) ? { ...file, isEdited: true } : file)
  }
  return whole.sort((a, b) => (a.name < b.name ? -1 : 1))
}

/** A job writes its model again if a trainer fails at its end, and the first version may have gone with that trainer's node. */
async function availableAmong(files: Files, job: LocalJob, versions: FileInPieces[]): Promise<FileInPieces> {
  const held = files.held(job)
  for (const version of versions.length > 1 ? versions : []) {
    const extents = held.has(version.index) ? await readIndex(files, job, version).catch(() => undefined) : undefined
    if (extents?.every(([piece]) => held.has(piece))) return version
  }
  return versions[0]!
}

/** Returns the file of this name if it is stored in pieces. */
export async function findInPieces(files: Files, job: LocalJob, name: string): Promise<FileInPieces | undefined> {
  const file = name.endsWith('.safetensors') ? (await listWholeFiles(files, job)).find(other => other.name === name) : undefined
  return file?.index === undefined ? undefined : { ...file, index: file.index }
}

/** Brings the pieces with a file's bytes from `offset` on to this node, and returns where those bytes are. @throws NotFoundError */
export async function locatePieces(files: Files, job: LocalJob, file: FileInPieces, signal?: AbortSignal, offset = 0) {
  try {
    let position = 0
    const wanted = (await readIndex(files, job, file, signal)).flatMap(([piece, start, bytes]) => {
      const skipped = Math.max(0, offset - position)
      position += bytes
      return skipped < bytes ? { piece, offset: start + skipped, bytes: bytes - skipped } : []
    })
    const locate = async (piece: string) => [piece, resolve(await files.locate(job, piece, signal))] as const
    const paths = new Map(await Promise.all(Array.from(new Set(wanted.map(({ piece }) => piece)), locate)))
    return wanted.map(({ piece, ...range }): Extent => ({ path: paths.get(piece)!, ...range }))
  } catch (cause) {
    if (!(cause instanceof NotFoundError)) throw cause
    throw new NotFoundError(`no live node holds ${file.name} of job ${job.record.job}`, { cause })
  }
}

/** Yields the content of a file from `offset` on. @throws NotFoundError */
export async function* readPieces(...args: Parameters<typeof locatePieces>): AsyncGenerator<Uint8Array> {
  yield* readExtents(await locatePieces(...args), MAX_BULK_CHUNK)
}

async function readIndex(files: Files, job: LocalJob, { name, bytes, index }: FileInPieces, signal?: AbortSignal) {
  const subject = `the index of ${name} of job ${job.record.job}`
  const stored = await readFile(await files.locate(job, index, signal), 'utf8')
    .then(JSON.parse)
    .catch(error => (error instanceof SyntaxError ? undefined : Promise.reject(error)))
  checkFormatVersion(subject, stored?.format, INDEX_FORMAT)
  const extents = indexSchema.safeParse(stored).data?.extents
  if (extents?.reduce((sum, [, , size]) => sum + size, 0) !== bytes) throw new MalformedError(`${subject} is damaged`)
  return extents
}
