import type { JobEvent, SpeedVerdict } from '../../../jobs/types.ts'
import { MAX_FIRST_MS } from './meter.ts'
import { type Measured, reportSchema, type SpeedReport } from './report.ts'
import { judge } from './verdict.ts'

/** A running job gives another verdict if its speedup has changed by this factor. */
const NOTABLE_CHANGE = 1.25
/** The reports of a group may arrive after those of the next one. */
const MAX_GROUPS = 8

interface Group {
  reports: Map<string, Measured>
  /** The trainers that have reported since the group was last judged. */
  fresh: Set<string>
  /** The node of its main trainer, or else of any. */
  node: string
}

/**
 * Replaces the trainers' reports in a job's events with verdicts: one as soon as all trainers have reported, one whenever it changes
 * much, and one at the end for the group that has trained longest. No node is in charge of that, and no trainer waits for it.
 *
 * @param nameOf - returns the name by which `--exclude` knows a node
 */
export async function* withVerdicts(events: AsyncIterable<JobEvent>, nameOf: (node: string) => string): AsyncGenerator<JobEvent> {
  const groups = new Map<string, Group>()
  const saidCauses = new Set<SpeedVerdict['cause']>()
  let said: SpeedVerdict | undefined
  let longest: { group: Group; ms: number; stage: number } | undefined
  /** For each stage of a script, what the trainer that has lived longest has seen. */
  const lifetimes = new Map<number, SpeedReport['lifetime']>()
  for await (const event of events) {
    if (event.type === 'state' && (event.state === 'done' || event.state === 'stopped') && longest !== undefined) {
      const final = verdictOf(longest.group, event, lifetimes.get(longest.stage))
      if (final !== undefined) yield final
    }
    if (event.type !== 'log' || event.speed === undefined) {
      yield event
      continue
    }
    // A later release may report in another format, and gives its own verdicts.
    const { data: report } = reportSchema.safeParse(event.speed)
    if (report === undefined) continue
    const group = groups.get(report.group) ?? { reports: new Map(), fresh: new Set(), node: event.node }
    groups.set(report.group, group)
    if (groups.size > MAX_GROUPS) groups.delete(groups.keys().next().value!)
    group.reports.set(report.trainer, { ...report, host: group.reports.get(report.trainer)?.host ?? nameOf(event.node) })
    const { stage = 0 } = report.choices
    if (report.lifetime.ms >= (lifetimes.get(stage)?.ms ?? 0)) lifetimes.set(stage, report.lifetime)
    // The trainers may change so often that no group is measured for long enough.
    const isOverdue = said === undefined && lifetimes.get(stage)!.ms > MAX_FIRST_MS && report.steps > 1
    if (!report.isLast && (!report.isEarly || isOverdue)) group.fresh.add(report.trainer)
    if (report.isMain) group.node = event.node
    const ms = report.steps * report.stepMs
    if (group.reports.size === report.size && (ms >= (longest?.ms ?? 0) || report.choices.isTrial)) longest = { group, ms, stage }
    if (group.fresh.size < report.size) continue
    group.fresh.clear()
    const next = verdictOf(group, event)
    if (next === undefined || (saidCauses.has(next.verdict.cause) && isAlike(said!, next.verdict))) continue
    said = next.verdict
    saidCauses.add(said.cause)
    yield next
  }
}

function isAlike(a: SpeedVerdict, b: SpeedVerdict): boolean {
  return a.trainers === b.trainers && Math.max(a.speedup / b.speedup, b.speedup / a.speedup) < NOTABLE_CHANGE
}

function verdictOf({ reports, node }: Group, occasion: JobEvent, lifetime?: SpeedReport['lifetime']) {
  // The order of arrival differs between nodes.
  const ordered = [...reports.keys()].sort().map(trainer => reports.get(trainer)!)
  const judged = judge(ordered, lifetime)
  return judged && ({ type: 'log', level: 'info', node, ...judged, ...('time' in occasion && { time: occasion.time }) } as const)
}
