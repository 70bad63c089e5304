/**
 * The names of checkpoints and of their files.
 *
 * A checkpoint is the folder `checkpoints/STEP` with `state.safetensors` and `manifest.json`. That of a split model is
 * `checkpoints/STEP-GENERATION`, and has one file for each part in place of `state.safetensors`. A job that returns to a checkpoint repeats
 * step numbers, so the generation keeps the files of two attempts apart.
 */

export const STATE_FILE = 'state.safetensors'
export const MANIFEST_FILE = 'manifest.json'

export const CHECKPOINT_NAME = /^\d{1,16}(-\d{1,10})?$/
/** Matches the name of a part's file, and captures the number of parts. */
export const PART_FILE = /^part-\d{1,3}-of-(\d{1,3})\.safetensors$/

/** Names sort by step. @param generation - for a split model, the generation that took the step */
export function checkpointName(step: number, generation?: number): string {
  const name = String(step).padStart(8, '0')
  return generation === undefined ? name : `${name}-${String(generation).padStart(4, '0')}`
}

export function isSplitCheckpoint(checkpoint: string): boolean {
  return checkpoint.includes('-')
}

/** Returns the files with a checkpoint's tensors, in the order of the parts. Their names count from 1, as messages do. */
export function stateFiles(parts?: number): string[] {
  return parts === undefined ? [STATE_FILE] : Array.from({ length: parts }, (_, index) => `part-${index + 1}-of-${parts}.safetensors`)
}

/** Returns the name of the checkpoint that a job's file belongs to, if any. */
export function checkpointOf(file: string): string | undefined {
  return /^checkpoints\/([^/]+)\//.exec(file)?.[1]
}

/** Returns the files that a checkpoint needs to be complete. @param known - files of the job, whose names tell the number of parts */
export function checkpointFiles(checkpoint: string, known: Iterable<string> = []): string[] {
  const folder = `checkpoints/${checkpoint}/`
  const counts = [...known].flatMap(name => (name.startsWith(folder) ? (PART_FILE.exec(name.slice(folder.length))?.[1] ?? []) : []))
  return [...stateFiles(counts.length === 0 ? undefined : Number(counts[0])), MANIFEST_FILE].map(file => folder + file)
}
