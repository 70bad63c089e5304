// Builds other releases of gradmesh in a temporary folder, so that tests can mix them with this one.
import { execFileSync } from 'node:child_process'
import { cpSync, existsSync, mkdirSync, readFileSync, symlinkSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { sourceFolders } from '../../actors/program/program.mjs'
import { RULES_FEATURE } from '../../jobs/records.ts'

const root = join(import.meta.dirname, '../..')

/** Writes the sources of a commit into a new folder, and returns the path of their launcher. */
export function checkOut(commit: string, folder: string): string {
  mkdirSync(folder)
  const archive = execFileSync('git', ['archive', commit, '--', '.', ':!docs', ':!test'], { cwd: root, maxBuffer: 2 ** 28 })
  execFileSync('tar', ['-x', '-C', folder], { input: archive })
  return link(folder)
}

/** Creates release 9.0.0, whose jobs have other rules and one more field, `future`. Returns the path of its launcher. */
export function futureRelease(folder: string): string {
  for (const name of [...sourceFolders, 'index.ts', 'package.json']) cpSync(join(root, name), join(folder, name), { recursive: true })
  replace(join(folder, 'package.json'), /"version": "[^"]+"/, '"version": "9.0.0"')
  replace(join(folder, 'training/job/records.ts'), /jobSpecSchema = z\.strictObject\(\{/, '$& future: z.number().optional(),')
  replace(join(folder, 'jobs/compatibility.ts'), /RULES_FEATURE = '[^']+'/, "RULES_FEATURE = 'job-rules:900'")
  replace(join(folder, 'jobs/earlier-releases.ts'), /RETIRED_FEATURES: readonly string\[\] = \[/, `$&'${RULES_FEATURE}',`)
  if (existsSync(join(root, 'build/native'))) cpSync(join(root, 'build/native'), join(folder, 'build/native'), { recursive: true })
  return link(folder)
}

function replace(path: string, pattern: RegExp, replacement: string): void {
  const text = readFileSync(path, 'utf8')
  if (!pattern.test(text)) throw new Error(`${path} does not match ${pattern}`)
  writeFileSync(path, text.replace(pattern, replacement))
}

function link(folder: string): string {
  // A release uses today's packages, so one that only a release needs, such as protons-runtime, stays a development dependency.
  symlinkSync(join(root, 'node_modules'), join(folder, 'node_modules'))
  return join(folder, 'cli/launcher.mjs')
}
