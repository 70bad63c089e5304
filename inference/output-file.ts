import { randomUUID } from 'node:crypto'
import { type FileHandle, mkdir, open, rm, stat } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { InvalidParametersError } from '../common/index.ts'
import { isRemote, refuseCredentials, toPath } from '../datasets/locations.ts'
import { createAtomically } from '../system/disk/index.ts'
import type { ResultBatch } from './types.ts'
import { writerFor } from './writers.ts'

/**
 * Writes results to a path or URL, in the format that its extension names. The file appears only once it is complete. The batches are not
 * requested until the destination has been checked.
 *
 * @throws InvalidParametersError if the format is unknown or the file cannot be written
 */
export async function writeOutput(
  out: string,
  batches: AsyncIterable<ResultBatch>,
  { signal }: { signal?: AbortSignal } = {}
): Promise<{ samples: number; columns: string[] }> {
  refuseCredentials(out)
  const write = writerFor(out)
  if (write === undefined) throw new InvalidParametersError(`${out} names no output format; end it in .parquet, .csv, .jsonl or .npy`)
  const written = { samples: 0, columns: [] as string[] }
  async function* counted(): AsyncGenerator<ResultBatch> {
    for await (const batch of batches) {
      written.samples += batch.count
      written.columns = batch.columns.map(column => column.name)
      yield batch
    }
    if (written.samples === 0) throw new InvalidParametersError('no sample could be read, so there is nothing to write')
  }
  await writeFileAt(out, file => write(file, counted()), { signal })
  return written
}

/** Lets `write` fill a temporary file, and then moves or uploads that to `out`. @throws InvalidParametersError if that is impossible */
export async function writeFileAt(out: string, write: (file: FileHandle) => Promise<void>, { signal }: { signal?: AbortSignal } = {}) {
  refuseCredentials(out)
  const storage = isRemote(out) ? new (await import('../datasets/storage/remote/storage.ts')).RemoteStorage() : undefined
  const temporary = join(storage ? tmpdir() : dirname(toPath(out)), `.${randomUUID()}.part`)
  async function fill(): Promise<void> {
    const file = await open(temporary, 'wx')
    try {
      await write(file)
      await file.sync()
    } finally {
      await file.close()
    }
  }
  try {
    if (storage === undefined) {
      await checkDestination(toPath(out))
      return await createAtomically(toPath(out), fill, temporary)
    }
    await storage.checkWritable(out)
    await fill()
    await storage.upload(temporary, out, { signal })
  } catch (cause) {
    const { syscall, message } = cause as NodeJS.ErrnoException
    if (syscall === undefined) throw cause
    throw new InvalidParametersError(`cannot write ${out} (${message.split(',')[0]}); choose another --out`, { cause })
  } finally {
    if (storage !== undefined) await rm(temporary, { force: true })
    await storage?.close()
  }
}

async function checkDestination(path: string): Promise<void> {
  // If the path cannot be examined, creating its folder or the file reports why.
  const existing = await stat(path).catch(() => undefined)
  if (existing?.isFile() === false) throw new InvalidParametersError(`${path} exists and is not a regular file; choose another --out`)
  // A recursive mkdir never returns in some virtual file systems, so the folders are created one by one.
  const missing: string[] = []
  for (let folder = dirname(path); !(await stat(folder).catch(() => undefined)); folder = dirname(folder)) missing.unshift(folder)
  for (const folder of missing) await mkdir(folder)
}
