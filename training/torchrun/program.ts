/** Finds out what kind of program a job names. python/gradmesh_engine/tools/command.py starts those that are no Python files. */
import { readFile, stat } from 'node:fs/promises'
import { delimiter, dirname, isAbsolute, join, resolve } from 'node:path'
import { InvalidParametersError } from '../../common/index.ts'
import { checkModuleName, checkScriptTravels, type Entry } from '../../files/projects/index.ts'
import type { ScriptRecord } from './records.ts'

/** Returns whether the program is a command or a shell script. @throws InvalidParametersError if it does not exist or would not travel */
export async function checkProgram(spec: ScriptRecord['spec'], entries: readonly Entry[], python: string): Promise<boolean> {
  const { project, script, module, noPython = false, requirements } = spec
  if (module && noPython) throw new InvalidParametersError('-m runs a module in Python, so it cannot be combined with --no-python')
  if (module) {
    checkModuleName(script)
    return false
  }
  const file = join(project, script)
  const isInProject = script.includes('/') ? !isAbsolute(script) : /\.(py|sh)$/.test(script) && !noPython
  if (isInProject || (await isFile(file))) {
    await checkScriptTravels(project, script, entries)
    if (noPython || script.endsWith('.py')) return noPython
    return script.endsWith('.sh') || /^#!(?!.*python)/.test(await readFile(file, 'latin1'))
  }
  if (noPython || requirements !== undefined) return true
  for (const folder of [dirname(python), ...(process.env['PATH']?.split(delimiter) ?? [])]) {
    if (await isFile(resolve(folder, script))) return true
  }
  throw new InvalidParametersError(
    `there is no script at ${resolve(project, script)}, and the node has no such command; check the name, or pass --no-python if only other nodes have it`
  )
}

async function isFile(path: string): Promise<boolean> {
  return (await stat(path).catch(() => undefined))?.isFile() === true
}
