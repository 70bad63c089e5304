/**
 * Every trainer runs a script from its top, but only one run up to the first step counts: the original's, or else that of the first trainer
 * to get there. That trainer publishes what it has observed, and the others follow it.
 */

import { existsSync } from 'node:fs'
import { stat } from 'node:fs/promises'
import { basename, join } from 'node:path'
import { quote } from '../../../common/text/index.ts'
import { fingerprintOf, type MadePaths, type Read } from '../../../files/index.ts'
import { contentDigestOf, type FileSetting, type Journal, named, shareFlagsFor, totalBytes } from '../../../files/projects/index.ts'
import type { NodeClient } from '../network/node-client.ts'
import { MAX_NAMED } from './handover.ts'
import { type Region, regionOf } from './region.ts'

/** A finding has at most 60,000 characters. */
const MAX_CHARACTERS = { made: 30_000, reads: 22_000, unsent: 4000, settings: 2000 }
/** Larger results of earlier jobs are copied only if the job has a trainer on another machine. */
const MAX_UNNEEDED_BYTES = 2 ** 26
/** A fingerprint covers only the beginning of a larger file. Such files are hashed whole until they add up to `total`. */
const DIGESTED_BYTES = { min: 2 ** 24, total: 2 ** 30 }

export interface StartUp {
  made: MadePaths
  /** The files that it has read although they have not travelled. Those that are `sent` are in the snapshot. A large one may have a `digest`. */
  reads: { path: string; fingerprint: string | undefined; digest?: string | undefined; isSent: boolean }[]
  /** The snapshot of what it has written, which is empty if that is nothing. Large files follow only after the first step. */
  snapshot?: string | undefined
  /** It is set if its machine does not have the user's folder of the project. */
  lacksProject?: true
  region?: Region
  /** The first of the project's files that have not travelled. */
  unsent?: string[]
  /** The slot of its trainer, and the settings that it has read in files such as `.env`. Only the original has them. */
  slot?: string
  settings?: FileSetting[]
}

export const startUpFinding = (stage: number): string => `start${stage}`

/** Returns the latest start-up up to a stage. Each has the paths of the stages before it too. */
export async function findStartUp(node: NodeClient, stage: number): Promise<StartUp | undefined> {
  if (stage === 0) return undefined
  return ((await node.agree(startUpFinding(stage), null)).value as StartUp | null) ?? (await findStartUp(node, stage - 1))
}

/** Returns the reads that the other trainers get. A script could mistake a part of a checkpoint for the whole, so that is all results or none. */
export async function readsToSend(reads: readonly Read[], node: NodeClient): Promise<Read[]> {
  const results = reads.filter(({ isResult }) => isResult)
  if (totalBytes(results.map(({ entry }) => entry)) <= MAX_UNNEEDED_BYTES) return results
  return (await hasOtherMachine(node)) ? results : []
}

async function hasOtherMachine(node: NodeClient): Promise<boolean> {
  return (await node.slots()).some(slot => !slot.startsWith(`${node.peer}/`))
}

export async function describeStartUp(made: MadePaths, reads: readonly Read[], sent: readonly Read[], node: NodeClient): Promise<StartUp> {
  let budget = reads.some(({ entry }) => entry.bytes > DIGESTED_BYTES.min) && (await hasOtherMachine(node)) ? DIGESTED_BYTES.total : 0
  const described: StartUp['reads'] = []
  for (const read of within(MAX_CHARACTERS.reads, [...new Set([...sent, ...reads])])) {
    const { path, bytes } = read.entry
    const isSent = sent.includes(read)
    const hasDigest = !isSent && bytes > DIGESTED_BYTES.min && bytes <= budget
    if (hasDigest) budget -= bytes
    const digest = hasDigest ? await contentDigestOf(read.file, bytes) : undefined
    described.push({ path, fingerprint: await fingerprintOf(read.file, bytes), digest, isSent })
  }
  return { made: Object.fromEntries(within(MAX_CHARACTERS.made, Object.entries(made))), reads: described, region: regionOf() }
}

/** Returns the reads of which a folder has another content, or none. */
export async function readsMissingIn(folder: string, reads: StartUp['reads']): Promise<StartUp['reads']> {
  const missing: StartUp['reads'] = []
  for (const read of reads) {
    const file = join(folder, read.path)
    // The project's path may be in a home folder that this node cannot enter.
    const bytes = (await stat(file).catch(() => undefined))?.size
    if (bytes === undefined || (await fingerprintOf(file, bytes)) !== read.fingerprint) missing.push(read)
    else if (read.digest !== undefined && (await contentDigestOf(file, bytes)) !== read.digest) missing.push(read)
  }
  return missing
}

export function fittingSettings(settings: readonly FileSetting[]): FileSetting[] {
  return within(MAX_CHARACTERS.settings, settings)
}

export function describeMissingReads(reads: StartUp['reads'], home: string, node: string): string {
  const paths = reads.map(({ path }) => path)
  return (
    `the script has read ${named(paths)} on ${home}, which has not travelled to ${node}; ` +
    `if it needs more from there than its first weights, pass ${shareFlagsFor(paths)}`
  )
}

/** Returns the shallowest paths that a private folder has borrowed from the user's project, without secrets, environments and run folders. */
export function unsentIn(cwd: string, { borrowed }: Journal): string[] {
  const paths = [...borrowed].flatMap(([file, modified]) => (modified > 0 && file.startsWith(`${cwd}/`) ? file.slice(cwd.length + 1) : []))
  return within(MAX_CHARACTERS.unsent, paths.slice(0, MAX_CHARACTERS.unsent))
}

/** Returns advice if a script's failure may come from a file that only the original has. Native code words that in many ways. */
export function describeUnsent(failure: string, unsent: readonly string[], cwd: string): string | undefined {
  if (!failure.startsWith('Python raised') || /ModuleNotFoundError|pass --share/.test(failure)) return undefined
  const absent = unsent.filter(path => !existsSync(join(cwd, path)))
  const mentioned = absent.find(path => failure.includes(basename(path)))
  if (mentioned !== undefined) return `${mentioned} has not travelled, so pass --share ${quote(mentioned)}`
  const tops = [...new Set(absent.map(path => path.split('/')[0]!))]
  return tops.length === 0 ? undefined : `if the script needs files that have not travelled, such as in ${named(tops)}, pass --share PATH`
}

export function describeLateReads(paths: readonly string[], home: string): string {
  return (
    `the script has read ${named(paths, MAX_NAMED)} on ${home}, but the training has begun on a machine without that; ` +
    'if it should have continued from there, run it again with --share'
  )
}

/** Returns the first items that fit into a finding. */
export function within<T>(characters: number, items: readonly T[]): T[] {
  let left = characters
  return items.filter(item => {
    left -= JSON.stringify(item).length + 1
    return left >= 0
  })
}
