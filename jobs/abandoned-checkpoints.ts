/**
 * Finds the checkpoints of a history that a synchronous job has abandoned.
 *
 * A job returns to an earlier step if it loses its state and its newest checkpoints. Those may come back with their node, and then have
 * higher steps than the ones that the job has written since.
 */
import { z } from 'zod'
import { checkpointFiles, checkpointOf } from './checkpoint-names.ts'

/** The fields of a manifest that place it in its job's history. A stored one may lack `generationStart`. */
export const historySchema = z.object({ generation: z.int().positive(), generationStart: z.int().nonnegative().optional() })

export interface FileWithHistory {
  name: string
  /** Only the manifest of a checkpoint has it. */
  history?: z.infer<typeof historySchema> | undefined
}

/** Returns undefined for the manifest of an asynchronous job, and for a damaged one, which is reported when it is loaded. */
export function historyOf(manifest: string): FileWithHistory['history'] {
  try {
    return historySchema.safeParse(JSON.parse(manifest)).data
  } catch {
    return undefined
  }
}

/** Leaves out each checkpoint after which a later generation has completed one at a lower step. */
export function withoutAbandoned<File extends FileWithHistory>(files: readonly File[]): File[] {
  const manifests = files.flatMap(({ name, history }) => {
    const checkpoint = history && checkpointOf(name)
    return checkpoint === undefined ? [] : { ...history!, checkpoint, step: Number.parseInt(checkpoint, 10) }
  })
  manifests.sort((a, b) => a.step - b.step || a.generation - b.generation)
  const names = new Set(files.map(file => file.name))
  const abandoned = new Set<string | undefined>()
  let latest = 0
  for (const { checkpoint, step, generation, generationStart = Number.POSITIVE_INFINITY } of manifests) {
    // Both histories may have a checkpoint of this name. The later one decides.
    if (generation < latest) abandoned.add(checkpoint)
    else abandoned.delete(checkpoint)
    // A trainer that was left behind may save an older state than its generation began with, which proves no return.
    if (generation > latest && step >= generationStart && checkpointFiles(checkpoint, names).every(name => names.has(name)))
      latest = generation
  }
  return files.filter(({ name }) => !abandoned.has(checkpointOf(name)))
}

/** Returns the names of those files. */
export function keptNames(files: Iterable<FileWithHistory>): string[] {
  return withoutAbandoned([...files]).map(file => file.name)
}
