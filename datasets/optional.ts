import { InvalidParametersError } from '../common/index.ts'

/**
 * Loads an optional dependency on first use.
 *
 * @param purpose - what needs the package, as in `reading HDF5 files`
 * @throws InvalidParametersError with the command that installs it
 */
export async function importOptional<T>(name: string, purpose: string, load: () => Promise<T>): Promise<T> {
  try {
    return await load()
  } catch (cause) {
    const reason = (cause as Error).message.split('\n')[0]
    throw new InvalidParametersError(`${purpose} needs the package ${name}; run: npm install ${name} (${reason})`, { cause })
  }
}
