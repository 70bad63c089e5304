/** Recognizes the folders that gradmesh has made in a project, which a script would not find there under plain Python. */
import { existsSync, readdirSync, readFileSync, statSync } from 'node:fs'
import { join } from 'node:path'
import { ifReachable } from './listing.ts'
import { PROJECT_FILES, REPLACED_FILES } from './never-sent.ts'

/** Whether a folder has the results of `mesh train` or `mesh run`, or is about to. A script's own may have files of the same names. */
export function isRunFolder(folder: string): boolean {
  const has = (name: string): boolean => existsSync(join(folder, name))
  if (has(PROJECT_FILES) || has(REPLACED_FILES)) return true
  if (folder.endsWith('.printed')) return ifReachable(() => readdirSync(folder).every(name => name.endsWith('.log'))) === true
  if (!has('metrics.jsonl')) return false
  const config = ifReachable(() => JSON.parse(readFileSync(join(folder, 'config.json'), 'utf8')))
  if (config !== undefined) return typeof config?.job === 'string' && typeof config.spec?.model === 'string'
  return ifReachable(() => readdirSync(folder).length === 1 && statSync(join(folder, 'metrics.jsonl')).size === 0) === true
}
