import { MalformedError } from '../common/index.ts'

/** The number of bad files or records that an error names. */
const MAX_NAMED = 100

/**
 * Creates the error that names all files and records that cannot be read.
 *
 * @param problems - one line for each, as in `cats/7.jpg: it is empty`
 * @param skippable - whether training could go on without them
 */
export function badRecordsError(problems: string[], skippable = true): MalformedError {
  const count = problems.length === 1 ? '1 sample' : `${problems.length} samples`
  const advice = `repair or remove ${problems.length === 1 ? 'it' : 'them'}${skippable ? ', or add --skip-bad' : ''}`
  return new MalformedError(`${count} cannot be read: ${listProblems(problems, MAX_NAMED)}; ${advice}`)
}

export function listProblems(problems: string[], limit: number): string {
  return problems.slice(0, limit).join('; ') + (problems.length > limit ? `; and ${problems.length - limit} more` : '')
}
