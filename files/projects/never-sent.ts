/** What never travels with a job, whatever the project's rules say. */
import { existsSync, readdirSync, statSync } from 'node:fs'
import { basename, join } from 'node:path'
import { PROJECT_FILE } from './options.ts'
import { isSecretName } from './secret-files.ts'

/** Caches, and the receipts of deliveries. */
const LOCAL_NAMES = ['.gradmesh', '__pycache__', 'node_modules']

/** The folder of a run that has what the script has written in its project. */
export const PROJECT_FILES = 'project-files'
/** The folder of a run that has the results which its script has written outside the project on other machines, by their paths there. */
export const OUTSIDE_FILES = 'outside-files'
/** The folder of a run that has the files which its results have replaced in the project. */
export const REPLACED_FILES = 'replaced-files'

/** The folder of a node's private folders has this one, for those that are being deleted. */
export const DISCARDED_PLACES = '.gradmesh-discarded'

export function isPrivateName(name: string): boolean {
  return LOCAL_NAMES.includes(name) || isSecretName(name)
}

/**
 * Whether a folder is a Python environment, or gradmesh has made it. A node's state folder has its keys. The run folder of a script has a
 * copy of the project, and that of the job which is being submitted has only its metrics.
 */
export function isOpaqueFolder(folder: string): boolean {
  const has = (name: string): boolean => existsSync(join(folder, name))
  if (has('pyvenv.cfg') || has('conda-meta') || has(DISCARDED_PLACES) || [REPLACED_FILES, OUTSIDE_FILES].includes(basename(folder)))
    return true
  if (has('state.sqlite') && ['machine', 'control.token', 'jobs'].some(has)) return true
  if (!has('metrics.jsonl')) return false
  return has(join('model', PROJECT_FILE)) || (readdirSync(folder).length === 1 && statSync(join(folder, 'metrics.jsonl')).size === 0)
}
