/** Finds out what a job imports, so that other nodes can install those packages before its script starts. */
import { existsSync } from 'node:fs'
import { dirname, join, resolve } from 'node:path'
import { findImports, type JobPython, runImports } from './interpreter.ts'
import type { Packages } from './packages-core.ts'

const MAX_REMEMBERED = 32

/** A job's program: a file or a command, or with `isModule` the name of a module. */
export interface Program {
  name: string
  project?: string | undefined
  isModule?: boolean | undefined
  /** An earlier run's copy of the project, if the job runs that. */
  archive?: string | undefined
}

/** The modules that statements have loaded, by those statements and the packages of that time. */
const tried = new Map<string, string[]>()

/**
 * Returns the top-level modules or the command that a program names, and the modules that those load.
 *
 * @param options.packages - those of `python`, if it may try the imports. That takes as long as the script's start, but only once.
 */
export async function importsOf(
  { name, project, isModule }: Program,
  python: JobPython,
  { packages, signal }: { packages?: Packages | undefined; signal?: AbortSignal | undefined }
): Promise<{ imports: string[]; loaded?: string[] }> {
  const folder = project ?? dirname(name)
  const stem = join(folder, ...name.split('.'))
  const script = (isModule ? [`${stem}.py`, join(stem, '__main__.py')] : [resolve(folder, name)]).find(existsSync)
  if (script === undefined && !isModule) return { imports: [name] }
  const statements = script === undefined ? [`import ${name.split('.')[0]}`] : await findImports(python, script, [folder], signal)
  const named = [...new Set(statements.map(statement => statement.split(/[ .]/)[1]!))]
  if (packages === undefined || named.every(module => module === 'torch')) return { imports: named }
  const key = JSON.stringify([python.python, statements, packages])
  const loaded = tried.get(key) ?? (await runImports(python, statements, signal))
  tried.set(key, loaded)
  if (tried.size > MAX_REMEMBERED) tried.delete(tried.keys().next().value!)
  return { imports: named, loaded }
}
