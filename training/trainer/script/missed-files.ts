/**
 * Finds what the original's start-up has read and a follower's has not. A follower may take part without it as long as it agrees with the
 * original. It must not lead, because a setting may begin to matter at any step, and nobody would notice that then.
 */
import { existsSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { describeOtherFiles, describeSettings, type FileSetting, settingsMissingIn, withoutListed } from '../../../files/projects/index.ts'
import type { Lack } from './outside-owner.ts'
import type { StartUp } from './start-up.ts'

/** A follower gets the weights with the job's state. */
const WEIGHTS = /\.(pt|pth|ckpt|safetensors|bin|h5|keras)$/

export interface Missed {
  /** The original's slot. */
  slot: string
  paths: string[]
  settings: FileSetting[]
}

/** @param cwd - the private copy of a script that has just reached its epochs */
export async function findMissed(cwd: string, { slot, reads, settings = [] }: StartUp): Promise<Missed | undefined> {
  if (slot === undefined) return undefined
  const models = new Set(reads.flatMap(({ path }) => (WEIGHTS.test(path) && path.includes('/') ? dirname(path) : [])))
  const isWeights = (path: string): boolean => WEIGHTS.test(path) || models.has(dirname(path))
  const paths = reads.flatMap(({ path, isSent }) => (isSent || isWeights(path) || existsSync(join(cwd, path)) ? [] : path))
  const lacking = settingsMissingIn(cwd, settings)
  const wanted = await withoutListed(cwd, [...paths, ...lacking.map(({ path }) => path)])
  return { slot, paths: paths.filter(path => wanted.includes(path)), settings: lacking.filter(({ path }) => wanted.includes(path)) }
}

/** @param isOfJob - whether the job has written or removed a path since */
export function lackOf(missed: Missed, home: string, isOfJob: (path: string) => boolean): Lack | undefined {
  const paths = missed.paths.filter(path => !isOfJob(path))
  const { slot, settings } = missed
  const refusals = paths.length === 0 ? [] : [describeOtherFiles(paths, home)]
  if (settings.length > 0) refusals.push(describeSettings(settings, home))
  const all = [...new Set([...paths, ...settings.map(({ path }) => path)])]
  return all.length === 0 ? undefined : { slot, paths: all, refusal: refusals.join('; ') }
}
