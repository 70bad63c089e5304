import { MalformedError } from '../common/index.ts'

/** The number of bad files or records that an error names. */
const MAX_NAMED = 100

/** @param problems - one line for each file or record, as in `cats/7.jpg: it is empty` */
export function badRecordsError(problems: string[]): MalformedError {
  const count = problems.length === 1 ? '1 sample' : `${problems.length} samples`
  const more = problems.length > MAX_NAMED ? `; and ${problems.length - MAX_NAMED} more` : ''
  return new MalformedError(
    `${count} cannot be read: ${problems.slice(0, MAX_NAMED).join('; ')}${more}; repair or remove them, or add --skip-bad to skip them`
  )
}
