// Compares each strategy with the best baseline of its condition, at an early and a late target.
import { contrastOf, isComplete } from '../contrasts.ts'
import { bestFirst, formatRatio, type Metric, metricOf, metrics } from '../metrics.ts'
import { timeToHold } from '../scores.ts'
import { pairedRatio } from '../statistics.ts'
import type { Study } from '../study.ts'
import { bySeed, type Cell, cellOf, primaryCells, summarise } from '../summary.ts'
import { targetText } from '../target.ts'
import type { Experiment, RunResult } from '../types.ts'
import { meanOf } from './rankings.ts'
import type { Table } from './result-tables.ts'
import { MAX_NAMED, paragraph, sentence } from './wording.ts'

/** The early target is the value after this share of a run's samples. */
const EARLY_SHARE = 0.25

export const TARGETS_EXPLAINED =
  'Both targets come from the runs of plain allreduce and of the strategy that ends best. The early target is their worst value after a ' +
  'quarter of the samples, and the late target is their worst final value. A strategy misses a target if any of its seeds does. A speedup ' +
  'above 1 means less time than the baseline that reaches the target first.'

/** A target, the time to it, and the baseline that reaches it first. */
interface Race {
  target: string
  time: Metric
  best: Cell
}

/** Returns the experiment with a variant for each added baseline, and the cells of those baselines. */
export function withBaselines({ experiment, baselines, chance }: Study): { experiment: Experiment; cells: Cell[] } {
  const { results = [], failures = [] } = baselines?.runs ?? {}
  const added = new Map([...results, ...failures].map(({ spec: { label, strategy, options } }) => [label, { label, strategy, options }]))
  const widened = { ...experiment, strategies: [...experiment.strategies, ...added.values()] }
  return { experiment: widened, cells: summarise(widened, results, failures, chance) }
}

/** Returns a finding for each condition, with a table of all its strategies. @param own - the cells of the experiment's variants */
export function againstBaselines(study: Study, own: readonly Cell[]): { topic: string; text: string; table?: Table }[] {
  const { experiment, baselines } = study
  if (baselines === undefined) return []
  const final = metricOf(experiment, 'score' in experiment.target ? 'score' : 'loss')
  const all = [...primaryCells(own), ...withBaselines(study).cells]
  return experiment.delays.map(name => {
    const topic = `Against the baselines (${name})`
    const here = all.filter(cell => cell.delay === name)
    const complete = here.filter(cell => isComplete(experiment, final, cell))
    const bases = baselines.labels[name]!.flatMap(label => cellOf(complete, label, name) ?? [])
    if (bases.length === 0) return { topic, text: 'No baseline completed all its runs.' }
    const others = complete.filter(cell => !bases.includes(cell)).sort((a, b) => bestFirst(final, meanOf(final, a), meanOf(final, b)))
    const races = racesOf(experiment, final, bases, others[0])
    const lost = here.filter(cell => !complete.includes(cell)).map(cell => cell.label)
    const text = paragraph([
      findingOf(experiment, final, races, others),
      inEqualTime(study, final, complete, name),
      sentence(lost, 'did not complete every run', 'did not complete every run')
    ])
    return { topic, text, table: tableOf(experiment, final, races, complete) }
  })
}

function inEqualTime({ experiment, baselines }: Study, final: Metric, cells: Cell[], condition: string): string {
  const match = baselines?.shortened?.[condition]
  if (match === undefined) return ''
  const [base, rival] = [match.label, match.rival].map(label => cellOf(cells, label, condition))
  if (base === undefined || rival === undefined) return ''
  const duration = { ...metrics.time, of: (run: RunResult) => run.time }
  const end = (cell: Cell) => `${final.format(meanOf(final, cell))} after ${duration.format(meanOf(duration, cell))}`
  return `With schedules of about the same duration, ${rival.label} ends at ${end(rival)}, and ${base.label}, at ${end(base)}${caveat(experiment, final, base, rival)}.`
}

/** Names the baseline that reaches the experiment's own target first, and the strategy that beats it by most. */
export function bestBaselineAtTarget(study: Study, own: readonly Cell[], condition: string): string {
  const { experiment, baselines } = study
  const time = metricOf(experiment, 'time')
  const here = [...primaryCells(own), ...withBaselines(study).cells].filter(cell => cell.delay === condition)
  const ranked = fastestFirst(experiment, time, here)
  const best = ranked.find(cell => baselines?.labels[condition]?.includes(cell.label))
  if (best === undefined) return ''
  const opening = `The best baseline is ${best.label} (${time.format(meanOf(time, best))})`
  const [fastest] = ranked
  if (meanOf(time, fastest) === meanOf(time, best)) return `${opening}, and no strategy beats it.`
  return `${opening}, over which ${fastest.label} has the highest speedup, ${speedupText(experiment, { time, best }, fastest)}.`
}

/** Chooses targets that every run of the first baseline and of the strategy that ends best reaches. */
function racesOf(experiment: Experiment, final: Metric, bases: Cell[], challenger: Cell | undefined): [early: Race, late: Race] {
  const { higherIsBetter } = final
  const name = 'score' in experiment.target ? experiment.target.name : 'test loss'
  const curveOf = (run: RunResult) => run.points.map(point => ({ ...point, score: point.score ?? point.loss }))
  const curves = [...bases[0]!.runs.values(), ...(challenger?.runs.values() ?? [])].map(curveOf)
  const last = curves.map(points => points.at(-1)!)
  const early = curves.map((points, i) => points.find(point => point.samples >= EARLY_SHARE * last[i]!.samples)!)
  const raceTo = (points: { score: number }[]): Race => {
    const worst = higherIsBetter ? Math.min : Math.max
    const target = { name, higherIsBetter, score: worst(...points.map(point => point.score)) }
    const time = { ...metrics.time, of: (run: RunResult) => timeToHold(curveOf(run), target) }
    return { target: targetText(target), time, best: fastestFirst(experiment, time, bases)[0]! }
  }
  return [raceTo([...early, ...last]), raceTo(last)]
}

/** Leaves out the cells of which a run misses the target. */
function fastestFirst(experiment: Experiment, time: Metric, cells: Cell[]): Cell[] {
  return cells.filter(cell => isComplete(experiment, time, cell)).sort((a, b) => meanOf(time, a) - meanOf(time, b))
}

function findingOf(experiment: Experiment, final: Metric, [early, late]: [Race, Race], others: Cell[]): string {
  const winner = ({ best, time, target }: Race) => `${best.label} (${time.format(meanOf(time, best))} to ${target})`
  const [byEarly, byLate] = [early, late].map(({ time }) => fastestFirst(experiment, time, others))
  const ranked = [...new Set([...byLate!.slice(0, 1), ...byEarly!.slice(0, 1), ...byLate!, ...byEarly!, ...others])]
  const results = ranked.slice(0, MAX_NAMED).map(cell => {
    const [first, second] = Object.entries({ early, late }).map(([when, race]) => {
      const speedup = speedupText(experiment, race, cell)
      return speedup === '' ? `misses the ${when} target` : `has a speedup of ${speedup} at the ${when} target`
    })
    const change = final.formatChange(meanOf(final, cell) - meanOf(final, late.best))
    const cost = change + caveat(experiment, final, late.best, cell)
    return `${cell.label} ${first}, ${second}, and changes the final value by ${cost}.`
  })
  return paragraph([
    `The best baseline at the early target is ${winner(early)}.`,
    `At the late target it is ${winner(late)}, which ends at ${final.format(meanOf(final, late.best))}.`,
    ...results,
    ranked.length > MAX_NAMED ? 'The report has the other strategies, of which none is the fastest at either target.' : ''
  ])
}

function speedupText(experiment: Experiment, { time, best }: Omit<Race, 'target'>, cell: Cell): string {
  if (!isComplete(experiment, time, cell)) return ''
  if (cell === best) return 'best baseline'
  return formatRatio(pairedRatio(bySeed(cell, time.of), bySeed(best, time.of)).ratio) + caveat(experiment, time, best, cell)
}

function caveat(experiment: Experiment, metric: Metric, base: Cell, cell: Cell): string {
  return contrastOf(experiment, metric, base, cell)?.verdict === 'unclear' ? ' (not significant)' : ''
}

function tableOf(experiment: Experiment, final: Metric, races: Race[], cells: Cell[]): Table {
  const columnsOf = (race: Race, cell: Cell) => {
    const speedup = speedupText(experiment, race, cell)
    return [speedup === '' ? 'missed' : race.time.format(meanOf(race.time, cell)), speedup]
  }
  return {
    head: ['strategy', ...races.flatMap(({ target }) => [`time to ${target}`, 'speedup']), 'final value'],
    rows: cells.map(cell => [cell.label, ...races.flatMap(race => columnsOf(race, cell)), final.format(meanOf(final, cell))])
  }
}
