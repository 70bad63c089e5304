import { MalformedError } from './errors.ts'

/**
 * Checks the version of a stored or received format. Data without a version is version 1.
 *
 * @param what - names the data in the message, such as a path or `the policy`
 * @param supported - the newest version that this release reads
 * @returns the version that was found
 * @throws MalformedError if the version is newer than `supported` or is not a version number
 */
export function checkFormatVersion(what: string, found: unknown, supported: number): number {
  if (found === undefined) return 1
  if (typeof found !== 'number' || !Number.isSafeInteger(found) || found < 1) {
    throw new MalformedError(`${what} has an invalid format version: ${String(found).slice(0, 40)}`)
  }
  if (found <= supported) return found
  throw new MalformedError(`${what} has format version ${found}, but this release reads up to version ${supported}; upgrade gradmesh`)
}
