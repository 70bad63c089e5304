/**
 * Decides when a job goes on as a branch, and which of two branches is kept.
 *
 * Each node publishes a standing, and takes over another node's if that ranks higher. A node's standing never falls, so two nodes cannot
 * both give way, however old the standings are that they see.
 */
import { branchOf, type Fork, partingOf } from '../branch-lineage.ts'
import type { GroupMember } from '../records.ts'
import { holders } from './members.ts'
import type { CoordinatorState } from './state.ts'

/** A lineage has at most this many forks. */
export const MAX_FORKS = 32

/** The branch that a node follows, and what speaks for keeping it. */
export interface Standing {
  lineage: Fork[]
  /** The latest branches that were given up for this history. */
  discarded: string[]
  /** The latest branches whose failure this history has survived. */
  outlived: string[]
  /** The number of forks, including those that the lineage no longer has. */
  depth: number
  /** The branch's step when it was opened, or when it last met another one. {@link overruling} may have made it higher. */
  step: number
  /** It is 0 until the branch has finished, and then its {@link rankOfFinished}. */
  finished: number
}

export const ON_TRUNK: Standing = { lineage: [], discarded: [], outlived: [], depth: 0, step: 0, finished: 0 }

/** The vote on a job's next generation. */
export interface Vote {
  /** The node that hosts the coordinator. */
  self: string
  voters: readonly string[]
  needed: number
  members: readonly GroupMember[]
  /** The live nodes that cannot store a vote. */
  unwritable?: readonly string[]
  /** If this node has given up its own branch for a copy of this one: the step of its newest checkpoint. */
  copiedStep?: number | undefined
  /** Whether the job's script writes to a disk that both sides of a cut would change. */
  sharesDisk?: boolean
}

/** Returns the branch that a job opens before this vote, or undefined if it needs none or has to wait. */
export function forkBefore(s: CoordinatorState, vote: Vote): Pick<Fork, 'step' | 'voters'> | undefined {
  const { self, voters, needed, members, unwritable = [], copiedStep, sharesDisk = false } = vote
  const { onSplit } = s.record.spec
  const isLeftOut = (node: string): boolean => unwritable.includes(node) && !members.some(member => member.node === node)
  const reachable = voters.filter(voter => s.alive.includes(voter) && !isLeftOut(voter))
  const continues = ({ trainer }: GroupMember): boolean => members.some(member => member.trainer === trainer)
  // A node that has restarted has other trainers than its last group, so it holds nothing.
  const held = holders(s).filter(continues)
  const step = Math.max(s.group?.resume.step ?? 0, ...held.map(({ trainer }) => s.trainers.get(trainer)!.progress.step))
  // A node may return before the first generation of a branch is decided. It must then vote, because only a voter reports its state.
  const returned = s.group?.members.filter(member => continues(member) && !voters.includes(member.node)) ?? []
  const isWhole = new Set(held.map(holder => holder.part)).size === (s.replica?.parts ?? 1)
  const isOneOfTwo = voters.length === 2 && voters.includes(self) && reachable.length > 0 && !sharesDisk
  // Before the first generation there is no state to hold. Only the submitter is sure to have the job's files then.
  const canStart = s.group === undefined && self === s.record.submitter
  const mayGoOn = onSplit === 'continue' ? reachable.length > 0 : onSplit === 'auto' && isOneOfTwo && (isWhole || canStart)
  const others = voters.filter(voter => voter !== self)
  const hasLostWinner = copiedStep !== undefined && others.length === 1 && !s.alive.includes(others[0]!)
  if (hasLostWinner && !isWhole && reachable.length < needed) return { step: copiedStep, voters: [self] }
  if (reachable.length < needed ? !mayGoOn : returned.length === 0) return undefined
  return { step, voters: [...new Set([...reachable, ...returned.map(member => member.node)])] }
}

/** Returns the standing of a node that opens a branch, or undefined if it has yet to learn the generation at which its own begins. */
export function withFork(own: Standing, fork: Omit<Fork, 'parent'>): Standing | undefined {
  if (fork.generation < (own.lineage.at(-1)?.generation ?? 0)) return undefined
  const lineage = [...own.lineage, { ...fork, parent: branchOf(own.lineage) }].slice(-MAX_FORKS)
  return raised({ ...own, lineage, depth: own.depth + 1 }, fork.step)
}

/** Returns the standing of a node that gives way to another. */
export function afterGivingWay(own: Standing, winner: Standing): Standing {
  const { generation } = partingOf(own.lineage, winner.lineage)
  const givenUp = [...winner.discarded, ...own.discarded, ...own.lineage.flatMap(fork => (fork.generation < generation ? [] : fork.id))]
  return { ...winner, discarded: [...new Set(givenUp)].filter(id => !winner.lineage.some(fork => fork.id === id)).slice(-MAX_FORKS) }
}

/** Returns the standing of a node whose history goes on although these branches have failed. */
export function outliving(own: Standing, failed: readonly string[]): Standing {
  return { ...own, outlived: [...new Set([...own.outlived, ...failed])].slice(-MAX_FORKS) }
}

/** Returns a standing above that of a rival which has failed or has lost its state. The rival's own standing must not fall. */
export function overruling(own: Standing, rival: Standing): Standing {
  return raised(own, rival.step + 1)
}

/** Of two finished branches, the one with more steps is kept, and else the submitter's, whose results the user may already have. */
export function rankOfFinished(step: number, isSubmitter: boolean): number {
  return 1 + 2 * step + Number(isSubmitter)
}

/** Returns the step that a copy of the winner's state must have before a node discards its own, which is at the step `held`. */
export function stepToCopy(own: Standing, winner: Standing, held: number): number {
  if (winner.finished > 0) return 0
  const hasFailed = winner.outlived.includes(branchOf(own.lineage))
  return Math.min(held, hasFailed ? partingOf(own.lineage, winner.lineage).step : own.step)
}

/** What the live nodes of a branch have. */
export interface BranchState {
  /** The highest step from which they could continue. */
  held: number
  /** The step of their newest checkpoint. */
  saved: number
  isSaving: boolean
}

/** Decides what a node does that needs a copy of the winner at a step. Of a winner that cannot save, it copies what there is. */
export function nextMove(needed: number, { held, saved, isSaving }: BranchState): 'overrule' | 'wait' | 'copy' {
  if (saved >= needed) return 'copy'
  if (held < needed) return 'overrule'
  return isSaving ? 'wait' : 'copy'
}

export function raised(own: Standing, step: number, finished = 0): Standing {
  return { ...own, step: Math.max(own.step, step), finished: Math.max(own.finished, finished) }
}

/** Returns those of the nodes that follow another branch, the highest standing first. */
export function rivalsOf(own: Standing, others: Iterable<[string, Standing]>): [node: string, standing: Standing][] {
  const rivals = [...others].filter(([, { lineage }]) => branchOf(lineage) !== branchOf(own.lineage))
  return rivals.sort(([, a], [, b]) => Number(outranks(b, a)) - Number(outranks(a, b)))
}

/** Names a meeting. A node raises its step only once in each, so that two branches that train at the same speed come to a decision. */
export function meetingOf(rivals: readonly [string, Standing][]): string {
  return String(rivals.map(([node, { lineage }]) => `${node}/${branchOf(lineage)}`).sort())
}

export function outranks(a: Standing, b: Standing): boolean {
  const order = a.finished - b.finished || a.step - b.step || a.depth - b.depth
  return order === 0 ? branchOf(a.lineage) < branchOf(b.lineage) : order > 0
}
