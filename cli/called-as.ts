import { accessSync, constants } from 'node:fs'
import { delimiter, join, sep } from 'node:path'
import { quote } from '../common/text/index.ts'
import { ownPython } from '../training/names/pytorch.ts'

/**
 * Returns what the user types to run this command: `mesh` if their shell can find it, otherwise `npx mesh`, as in a clone or with a local
 * installation. The `node_modules` folders that npm adds to PATH are ignored, because the user's shell does not have them. A command
 * from a Python environment that is not activated is named by its interpreter.
 */
export function calledAs(env: NodeJS.ProcessEnv): string {
  const folders = (env['PATH'] ?? '').split(delimiter).filter(folder => folder !== '' && !folder.split(sep).includes('node_modules'))
  if (folders.some(folder => isProgram(join(folder, 'mesh')))) return 'mesh'
  const python = ownPython(env)
  return python === undefined ? 'npx mesh' : `${quote(python)} -m gradmesh`
}

/** Completes a command that joins a mesh. The program hides its own `--invite`, but npx would keep that in the list of processes. */
export function withInvite(command: string, invite: string): string {
  return command.startsWith('npx ') ? `GRADMESH_INVITE=${invite} ${command}` : `${command} --invite ${invite}`
}

function isProgram(path: string): boolean {
  try {
    accessSync(path, constants.X_OK)
    return true
  } catch {
    return false
  }
}
