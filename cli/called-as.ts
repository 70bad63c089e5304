import { accessSync, constants } from 'node:fs'
import { delimiter, join, sep } from 'node:path'

/**
 * Returns what the user types to run this command: `mesh` if their shell can find it, otherwise `npx mesh`, as in a clone or with a local
 * installation. The `node_modules` folders that npm adds to PATH are ignored, because the user's shell does not have them.
 */
export function calledAs({ PATH = '' }: NodeJS.ProcessEnv): string {
  const folders = PATH.split(delimiter).filter(folder => folder !== '' && !folder.split(sep).includes('node_modules'))
  return folders.some(folder => isProgram(join(folder, 'mesh'))) ? 'mesh' : 'npx mesh'
}

function isProgram(path: string): boolean {
  try {
    accessSync(path, constants.X_OK)
    return true
  } catch {
    return false
  }
}
