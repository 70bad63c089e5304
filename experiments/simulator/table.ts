import { readFile } from 'node:fs/promises'
import { InvalidParametersError, MalformedError } from '../../common/index.ts'

/** Lines of a table: more than any measured run has, far less than memory. */
const MAX_LINES = 2_000_000

/** A line of a table. */
export interface Row {
  cells: string[]
  /** The line as it stands, cut to what a message may quote. */
  text: string
  /** Names file and line. */
  where: string
}

/**
 * Reads a file of comma-separated values that says how a simulated cluster behaves.
 *
 * @param what - what messages call it, such as 'the delay trace'
 * @throws InvalidParametersError when it cannot be read
 */
export async function readTable(path: string, what: string, options: { signal?: AbortSignal } = {}): Promise<string> {
  try {
    return await readFile(path, { encoding: 'utf8', signal: options.signal })
  } catch (error) {
    options.signal?.throwIfAborted()
    throw new InvalidParametersError(`${what} ${path} cannot be read: ${(error as Error).message}`)
  }
}

/** The lines behind the header that are not empty. @throws MalformedError for another header, or too many lines */
export function* rowsOf(text: string, name: string, header: string): Generator<Row> {
  const lines = text.split(/\r?\n/)
  if (lines.length > MAX_LINES) throw new MalformedError(`${name}: over ${MAX_LINES} lines`)
  if (lines[0]?.replaceAll(' ', '') !== header) throw new MalformedError(`${name}, line 1: the header must be ${header}`)
  for (let i = 1; i < lines.length; i++) {
    const line = lines[i]!.trim()
    if (line === '') continue
    yield { cells: line.split(',').map(cell => cell.trim()), text: line.slice(0, 60), where: `${name}, line ${i + 1}` }
  }
}

/** A cell as a number, NaN where it is empty or none. */
export function numberIn(cell: string | undefined): number {
  return cell === undefined || cell === '' ? Number.NaN : Number(cell)
}
