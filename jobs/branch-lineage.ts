/**
 * The history that a node follows in a job. It begins on the trunk, whose id is empty, and has a fork for each time that the job went on
 * without a majority. See docs/internals/generations.md.
 */

import { snapshotOf } from '../files/snapshots/names.ts'
import { checkpointOf } from './checkpoint-names.ts'

export const TRUNK = ''

/** Where two histories part. */
export interface Parting {
  /** The first generation that they do not share. */
  generation: number
  /** The last step that they share. */
  step: number
}

/** Where a branch leaves its parent. */
export interface Fork extends Parting {
  id: string
  parent: string
  /** The nodes that decide the branch's first generation. */
  voters: string[]
}

/** The latest forks of a history, oldest first. */
export type Lineage = readonly Fork[]

/** Returns the branch on which a history has a generation, by default its latest. */
export function branchOf(lineage: Lineage, generation = Number.POSITIVE_INFINITY): string {
  return lineage.findLast(fork => fork.generation <= generation)?.id ?? lineage[0]?.parent ?? TRUNK
}

export function includesGroup(lineage: Lineage, { generation, branch = TRUNK }: { generation: number; branch?: string }): boolean {
  return branchOf(lineage, generation) === branch
}

/** Returns where two histories part. If that is older than their lineages, nothing counts as shared. */
export function partingOf(a: Lineage, b: Lineage): Parting {
  const branches = (lineage: Lineage): string[] => [branchOf(lineage, 0), ...lineage.map(fork => fork.id)]
  const shared = branches(a).findLast(branch => branches(b).includes(branch))
  if (shared === undefined) return { generation: 1, step: 0 }
  const later = [a, b].flatMap(lineage => lineage.slice(branches(lineage).indexOf(shared)))
  return { generation: Math.min(...later.map(fork => fork.generation)), step: Math.min(...later.map(fork => fork.step)) }
}

/** Whether a job's file is a checkpoint or a snapshot from before two histories parted. */
export function isShared(file: string, { generation, step }: Parting): boolean {
  const checkpoint = checkpointOf(file)
  // Under `mesh run`, a checkpoint is numbered like a snapshot.
  if (checkpoint !== undefined && !/^\d{16}$/.test(checkpoint)) return Number.parseInt(checkpoint, 10) <= step
  return Number((checkpoint ?? snapshotOf(file))?.slice(0, 8)) < generation
}
