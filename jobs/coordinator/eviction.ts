import type { Env } from '../../common/index.ts'
import type { GroupMember } from '../records.ts'
import { type EvictionCandidates, evictionCandidates, holders, training } from './members.ts'
import type { CoordinatorEffect, CoordinatorState, Report, TrainerRecord } from './state.ts'

/** The coordinator remembers at most this many stopped trainers. */
const MAX_ENDED = 4096
/** An evicted device gets a new trainer after this delay. That trainer stays out of the job until its probes pass. */
const RESTART_DELAY_MS = 2000
/** Probes can pass while transfers fail, so the delay grows by this factor with each further eviction. */
const BACKOFF_FACTOR = 4
const MAX_RESTART_DELAY_MS = 600_000
/** The delay starts from the beginning when the last eviction is this old. */
const FORGET_AFTER_MS = 2 * MAX_RESTART_DELAY_MS
const MAX_PROBE_TARGETS = 3

/**
 * Chooses which trainers to evict when one trainer cannot exchange data with others. A reporter that reaches a third node is healthy, and
 * one that misses several nodes is not. Between two nodes the report cannot tell, and the one with the greater id is evicted. In every
 * case, a trainer that holds the model state stays.
 *
 * @returns never all members
 */
export function chooseEvicted({ members, resume }: EvictionCandidates, { trainer, unreachable, reachable = [] }: Report): GroupMember[] {
  const reporter = members.find(m => m.trainer === trainer)
  const missed = members.filter(m => m !== reporter && unreachable.includes(m.trainer))
  if (reporter === undefined || missed.length === 0) return []
  const holds = (m: GroupMember) => resume.from.includes(m.trainer)
  const nodes = new Set(missed.map(m => m.node))
  // A node's trainers share its network, so they leave together, unless they cannot reach each other.
  const farSide = members.filter(m => missed.includes(m) || (m.node !== reporter.node && nodes.has(m.node)))
  const nearSide = members.filter(m => m.node === reporter.node && !missed.includes(m))
  // Each part of a split model needs a holder of its own.
  const holdersByPart = [...Map.groupBy(members.filter(holds), m => m.part).values()]
  const keepsState = (evicted: GroupMember[]) => holdersByPart.every(holders => holders.some(m => !evicted.includes(m)))
  if (!keepsState(farSide)) return nearSide
  if (!keepsState(nearSide)) return farSide
  if (nodes.has(reporter.node) || members.some(m => reachable.includes(m.trainer) && !nearSide.includes(m))) return farSide
  if (nodes.size > 1) return nearSide
  if (missed.some(holds) !== holds(reporter)) return holds(reporter) ? farSide : nearSide
  return reporter.node > missed[0]!.node ? nearSide : farSide
}

/**
 * Acts on each report once all trainers have shown that they are still alive. To its peers, a host without power looks like one that drops
 * packets. Until it is declared dead, it would count as evidence against a healthy host, and as a holder of the state.
 */
export function followReports(s: CoordinatorState, env: Env): CoordinatorEffect[] {
  if (s.reports.size === 0) return []
  // All trainers may have reported, so the reports that must wait are found in one pass.
  const heardAt = Math.min(...evictionCandidates(s, '').members.map(m => s.trainers.get(m.trainer)!.seen))
  return [...s.reports.values()].flatMap(report => {
    if (heardAt < report.at) return []
    const candidates = evictionCandidates(s, report.trainer)
    if (candidates.members.some(m => s.trainers.get(m.trainer)!.seen < report.at)) return []
    s.reports.delete(report.trainer)
    // A loss explains the report. If there is another fault, it is reported again.
    return report.unreachable.every(trainer => s.trainers.has(trainer)) ? evict(s, candidates, report, report.reason, env) : []
  })
}

/** Evicts one side of a broken connection, because the job would otherwise wait for it forever. */
function evict(s: CoordinatorState, group: EvictionCandidates, report: Report, reason: string, env: Env): CoordinatorEffect[] {
  const evicted = chooseEvicted(group, report)
  if (evicted.length === 0) return []
  const involved = group.members.filter(m => m.trainer === report.trainer || report.unreachable.includes(m.trainer))
  const partners = nodesOf(involved.filter(m => !evicted.includes(m)))
  for (const { node, slot, trainer } of evicted) {
    const last = s.evictions.get(slot)
    const repeats = last !== undefined && env.now - last.at < FORGET_AFTER_MS ? last.repeats + 1 : 0
    s.trainers.delete(trainer)
    end(s, trainer)
    s.evictions.set(slot, { node, at: env.now, repeats, partners, probation: true })
    s.refused.set(slot, env.now + Math.min(RESTART_DELAY_MS * BACKOFF_FACTOR ** repeats, MAX_RESTART_DELAY_MS))
    s.ineligible.add(slot)
  }
  const identified = partners.length > 1 || (report.reachable ?? []).length > 0
  const others = identified ? 'the other hosts' : `${partners.join(', ')}, and either host may be at fault`
  const advice = 'Check the MTU, and that firewalls allow the ports of mesh join --bulk-ports. It rejoins by itself once data gets through'
  const message = `evicted ${nodesOf(evicted).join(', ')}: it cannot exchange gradients with ${others} (${reason}). ${advice}`
  return [
    { type: 'warn', message },
    ...evicted.map(({ node, slot, trainer }): CoordinatorEffect => ({ type: 'dismiss', node, slot, trainer }))
  ]
}

/** Returns the trainers that the trainer in an evicted slot must reach before it may join, or undefined if it is not on probation. */
export function probeTargets(s: CoordinatorState, slot: string): { trainer: string; endpoints: string[] }[] | undefined {
  const eviction = s.evictions.get(slot)
  if (!eviction?.probation) return undefined
  const members = (s.synchronous ? holders(s) : training(s)).filter(m => m.slot !== slot)
  const isPartner = (m: GroupMember) => Number(eviction.partners.includes(m.node))
  const targets = [...new Map(members.map(m => [m.node, m])).values()].sort((a, b) => isPartner(b) - isPartner(a))
  return targets.length === 0 ? undefined : targets.slice(0, MAX_PROBE_TARGETS).map(({ trainer, endpoints }) => ({ trainer, endpoints }))
}

/**
 * Returns whether the trainer in a slot may join the job. Probation ends when its probes have passed, when its kind of worker does not
 * probe, or when no trainer is left that it could hold up.
 */
export function admits(s: CoordinatorState, slot: string, probed: boolean | undefined): boolean {
  if (probed === false && probeTargets(s, slot) !== undefined) return false
  const eviction = s.evictions.get(slot)
  if (eviction !== undefined) eviction.probation = false
  return true
}

function nodesOf(members: readonly GroupMember[]): string[] {
  return [...new Set(members.map(m => m.node))]
}

/** Stops a trainer while the job continues. An asynchronous one stays listed until it has handed over its state. */
export function dismiss(s: CoordinatorState, e: TrainerRecord): CoordinatorEffect {
  const { node, slot, trainer } = e.member
  e.leaves = true
  if (s.synchronous) {
    s.trainers.delete(trainer)
    end(s, trainer)
  }
  return { type: 'dismiss', node, slot, trainer }
}

/** Records that a trainer could not be stopped and is still running. */
export function stays(s: CoordinatorState, trainer: string): void {
  s.ended.delete(trainer)
  const known = s.trainers.get(trainer)
  if (known !== undefined) known.leaves = false
}

/** Ignores all further heartbeats of a trainer. */
export function end(s: CoordinatorState, trainer: string): void {
  if (s.ended.size >= MAX_ENDED) s.ended.delete(s.ended.values().next().value!)
  s.ended.add(trainer)
}
