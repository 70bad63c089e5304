/** The rules for a job whose PyTorch file is a script with its own loop. See docs/train/attach.md. */
import { InvalidParametersError } from '../../../../common/index.ts'

/** Matches the files that a script has written to `job.output_dir`, by their names in the job's folder. */
export const OUTPUT_FILE = /^output(\/\w[\w.-]{0,99}){1,4}$/
const MAX_OUTPUT_FILES = 48

/** @throws InvalidParametersError if a file could not be downloaded under its name */
export function checkOutputFiles(names: string[], folder: string): string[] {
  const invalid = names.find(name => !OUTPUT_FILE.test(name))
  if (invalid === undefined && names.length <= MAX_OUTPUT_FILES) return names
  throw new InvalidParametersError(
    `job.output_dir has ${invalid ?? `${names.length} files`}, but a job can return only ${MAX_OUTPUT_FILES} files in up to three levels of ` +
      `folders, with letters, digits, '_', '.' and '-' in their names; they are in ${folder}/output`
  )
}
