import type { JobEvent, SpeedVerdict } from '../../../jobs/types.ts'
import { MAX_FIRST_MS } from './meter.ts'
import { largest } from './model.ts'
import { type EndReport, endSchema, type Measured, reportSchema, type SpeedReport } from './report.ts'
import { type Ending, judge } from './verdict.ts'

/** A running job gives another verdict if its speedup has changed by this factor. */
const NOTABLE_CHANGE = 1.25
/** The reports of a group may arrive after those of the next one. */
const MAX_GROUPS = 8
/** A job whose first trainer has started later than this has waited in the queue, which says nothing about its speed. */
const MAX_START_MS = 10_000

interface Group {
  reports: Map<string, Measured>
  /** The trainers that have reported since the group was last judged. */
  fresh: Set<string>
  /** The node of its main trainer, or else of any. */
  node: string
}

/** One of a script's loops over epochs, or all of another job. */
interface Stage {
  /** What the trainer that has lived longest has seen. */
  lifetime: SpeedReport['lifetime']
  /** What all trainers together have seen. */
  span?: SpeedReport['span']
  longest?: { group: Group; ms: number }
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
  const stages = new Map<number, Stage>()
  let end: EndReport | undefined
  for await (const event of events) {
    if (event.type === 'state' && (event.state === 'done' || event.state === 'stopped')) {
      // The trainers have not reported the last steps of a script that has left its loop.
      const span = end && stages.get(end.stage)?.span
      if (span !== undefined) span.lastSamples = end!.samples
      const final = finalVerdictOf([...stages.values()], event, end)
      if (final !== undefined) yield final
    }
    if (event.type !== 'log' || event.speed === undefined) {
      yield event
      continue
    }
    end = endSchema.safeParse(event.speed).data ?? end
    // A later release may report in another format, and gives its own verdicts.
    const { data: report } = reportSchema.safeParse(event.speed)
    if (report === undefined) continue
    const group = groups.get(report.group) ?? { reports: new Map(), fresh: new Set(), node: event.node }
    groups.set(report.group, group)
    if (groups.size > MAX_GROUPS) groups.delete(groups.keys().next().value!)
    group.reports.set(report.trainer, { ...report, host: group.reports.get(report.trainer)?.host ?? nameOf(event.node) })
    const stage = stages.get(report.choices.stage ?? 0) ?? { lifetime: report.lifetime }
    stages.set(report.choices.stage ?? 0, stage)
    extend(stage, report)
    // The trainers may change so often that no group is measured for long enough.
    const isOverdue = said === undefined && stage.lifetime.ms > MAX_FIRST_MS && report.steps > 1
    if (!report.isLast && (!report.isEarly || isOverdue)) group.fresh.add(report.trainer)
    if (report.isMain) group.node = event.node
    const ms = report.steps * report.stepMs
    if (group.reports.size === report.size && (ms >= (stage.longest?.ms ?? 0) || report.choices.isTrial)) stage.longest = { group, ms }
    if (group.fresh.size < report.size) continue
    group.fresh.clear()
    const next = verdictOf(group, event)
    if (next === undefined || (saidCauses.has(next.verdict.cause) && isAlike(said!, next.verdict))) continue
    said = next.verdict
    saidCauses.add(said.cause)
    yield next
  }
}

function extend(stage: Stage, { lifetime, span }: SpeedReport): void {
  if (lifetime.ms >= stage.lifetime.ms) stage.lifetime = lifetime
  if (span === undefined) return
  const { started, firstSamples, lastSamples } = stage.span ?? span
  stage.span = {
    started: Math.min(started, span.started),
    firstSamples: Math.min(firstSamples, span.firstSamples),
    lastSamples: Math.max(lastSamples, span.lastSamples)
  }
}

function finalVerdictOf(stages: Stage[], occasion: JobEvent, end: EndReport | undefined) {
  const measured = stages.filter(({ longest }) => longest !== undefined && reportsOf(longest.group).some(one => one.samples > 0))
  if (measured.length === 0) return undefined
  const { longest, lifetime } = largest(measured, stage => stage.longest!.ms)
  return verdictOf(longest!.group, occasion, { lifetime, whole: end && wholeOf(measured, end) })
}

function wholeOf(stages: Stage[], { submitted, ended, outsideMs }: EndReport): Ending['whole'] {
  if (stages.some(({ span }) => span === undefined)) return undefined
  const started = Math.min(...stages.map(({ span }) => span!.started))
  const ms = ended - (started - submitted > MAX_START_MS ? started : submitted)
  const trained = stages.map(({ longest, span }) => ({
    reports: reportsOf(longest!.group),
    samples: span!.lastSamples - span!.firstSamples
  }))
  // The clocks of two machines may differ by more than a short job takes.
  return stages.some(({ lifetime }) => lifetime.ms > ms) ? undefined : { ms, outsideMs, stages: trained }
}

function isAlike(a: SpeedVerdict, b: SpeedVerdict): boolean {
  return a.trainers === b.trainers && Math.max(a.speedup / b.speedup, b.speedup / a.speedup) < NOTABLE_CHANGE
}

/** The order of arrival differs between nodes. */
function reportsOf({ reports }: Group): Measured[] {
  return [...reports.keys()].sort().map(trainer => reports.get(trainer)!)
}

function verdictOf(group: Group, occasion: JobEvent, ending?: Ending) {
  const { node } = group
  const judged = judge(reportsOf(group), ending)
  return judged && ({ type: 'log', level: 'info', node, ...judged, ...('time' in occasion && { time: occasion.time }) } as const)
}
