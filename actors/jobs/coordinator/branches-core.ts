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
  /** The number of forks, including those that the lineage no longer has. */
  depth: number
  /** The branch's step when it was opened, or when it last met another one. */
  step: number
  /** It is 1 if the branch has finished, and 2 if it has done so on the submitting node, where the user may already have its results. */
  finished: number
}

export const ON_TRUNK: Standing = { lineage: [], discarded: [], depth: 0, step: 0, finished: 0 }

/** The vote on a job's next generation. */
export interface Vote {
  /** The node that hosts the coordinator. */
  self: string
  voters: readonly string[]
  needed: number
  members: readonly GroupMember[]
}

/** Returns the branch that a job opens before this vote, or undefined if it needs none or has to wait. */
export function forkBefore(s: CoordinatorState, { self, voters, needed, members }: Vote): Pick<Fork, 'step' | 'voters'> | undefined {
  const { onSplit } = s.record.spec
  const reachable = voters.filter(voter => s.alive.includes(voter))
  const continues = ({ trainer }: GroupMember): boolean => members.some(member => member.trainer === trainer)
  // A node that has restarted has other trainers than its last group, so it holds nothing.
  const held = holders(s).filter(continues)
  const step = Math.max(s.group?.resume.step ?? 0, ...held.map(({ trainer }) => s.trainers.get(trainer)!.progress.step))
  // A node may return before the first generation of a branch is decided. It must then vote, because only a voter reports its state.
  const returned = s.group?.members.filter(member => continues(member) && !voters.includes(member.node)) ?? []
  const isWhole = new Set(held.map(holder => holder.part)).size === (s.replica?.parts ?? 1)
  const isOneOfTwo = voters.length === 2 && reachable.includes(self)
  // Before the first generation there is no state to hold. Only the submitter is sure to have the job's files then.
  const canStart = s.group === undefined && self === s.record.submitter
  const mayGoOn = onSplit === 'continue' ? reachable.length > 0 : onSplit === 'auto' && isOneOfTwo && (isWhole || canStart)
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
