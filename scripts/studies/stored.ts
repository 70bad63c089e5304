// The studies that are checked in, with the results from which their reports are made.
import { globSync, readFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { gunzipSync } from 'node:zlib'
import type { Study } from '../../experiments/compare/study.ts'

export const ROOT = join(import.meta.dirname, '..', '..')
export const STUDY_FILE = 'study.json.gz'

export const folderOf = (name: string): string => join(ROOT, 'bench', 'studies', name)

/** Returns the names of the studies whose folder has `file`. */
export function studiesWith(file: string): string[] {
  return globSync(`*/${file}`, { cwd: folderOf('.') })
    .map(path => dirname(path))
    .sort()
}

export function storedStudy(name: string): Study {
  return JSON.parse(gunzipSync(readFileSync(join(folderOf(name), STUDY_FILE))).toString())
}
