import { appendFile, mkdir, writeFile } from 'node:fs/promises'
import { basename, join } from 'node:path'
import type { NodeService } from '../node/service-types.ts'

/** The folder of a run that has its script's output. */
export const PRINTED_FOLDER = 'printed'

/**
 * Writes all that a job's script has printed into `folder`, as `JOB-TRAINER.log` for each trainer, so that a resumed run keeps the files of
 * its earlier jobs. A failure is only a warning, because the job's results matter more.
 *
 * @returns the number of files
 */
export async function saveScriptOutput(
  service: Pick<NodeService, 'output'>,
  job: string,
  folder: string,
  { signal, warn }: { signal?: AbortSignal | undefined; warn?: ((message: string) => void) | undefined } = {}
): Promise<number> {
  const begun = new Set<string>()
  try {
    for await (const piece of service.output(job, { signal })) {
      if (piece.type === 'warning') {
        warn?.(piece.message)
        continue
      }
      const path = join(folder, basename(`${job}-${piece.trainer}.log`))
      if (begun.size === 0) await mkdir(folder, { recursive: true })
      await (begun.has(path) ? appendFile : writeFile)(path, piece.text)
      begun.add(path)
    }
  } catch (error) {
    if (signal?.aborted) throw error
    warn?.(`the script's output could not be saved in ${folder}: ${(error as Error).message}`)
  }
  return begun.size
}
