// Compares each strategy with the best baseline of its condition, at an early and a late target.

import { type Contrast, contrastOf, isComplete } from '../contrasts.ts'
import { bestFirst, formatRatio, type Metric, metricOf, metrics } from '../metrics.ts'
import { pairedRatio } from '../statistics.ts'
import type { Results } from '../study.ts'
import { bySeed, type Cell, cellOf, primaryCells, summarise } from '../summary.ts'
import type { Experiment } from '../types.ts'
import { duration, fastestFirst, missesNarrowly, type Race, racesOf, raceTo } from './races.ts'
import { intervalText, meanOf } from './rankings.ts'
import { oneReplicaNote } from './replicas.ts'
import type { Table } from './result-tables.ts'
import { MAX_NAMED, metricName, paragraph, sentence } from './wording.ts'

/** Two speedups that differ by more than this factor need an explanation. */
const NOTABLE_RATIO = 1.2

/** Returns the experiment with a variant for each added baseline, and the cells of those baselines. */
export function withBaselines({ experiment, baselines, chance }: Results): { experiment: Experiment; cells: Cell[] } {
  const { results = [], failures = [] } = baselines?.runs ?? {}
  const added = new Map([...results, ...failures].map(({ spec: { label, strategy, options } }) => [label, { label, strategy, options }]))
  const widened = { ...experiment, strategies: [...experiment.strategies, ...added.values()] }
  return { experiment: widened, cells: summarise(widened, results, failures, chance) }
}

/** Divides the cells of a condition into the baselines, the other strategies with the best final value first, and the incomplete ones. */
function cellsUnder(study: Results, own: readonly Cell[], condition: string): Record<'complete' | 'bases' | 'others' | 'lost', Cell[]> {
  const { experiment, baselines } = study
  const final = finalValue(experiment)
  const here = [...primaryCells(own), ...withBaselines(study).cells].filter(cell => cell.delay === condition)
  const complete = here.filter(cell => isComplete(experiment, final, cell))
  const bases = (baselines?.labels[condition] ?? []).flatMap(label => cellOf(complete, label, condition) ?? [])
  const others = complete.filter(cell => !bases.includes(cell)).sort((a, b) => bestFirst(final, meanOf(final, a), meanOf(final, b)))
  return { complete, bases, others, lost: here.filter(cell => !complete.includes(cell)) }
}

const finalMeasure = ({ target }: Experiment) => ('score' in target ? 'score' : 'loss')
const finalValue = (experiment: Experiment): Metric => metricOf(experiment, finalMeasure(experiment))
const finalName = (experiment: Experiment): string => metricName(experiment, finalMeasure(experiment))

/** Returns a finding for each condition, with a table of all its strategies. @param own - the cells of the experiment's variants */
export function againstBaselines(study: Results, own: readonly Cell[]): { topic: string; text: string; table?: Table }[] {
  const { experiment, baselines } = study
  if (baselines === undefined) return []
  const final = finalValue(experiment)
  return experiment.delays.map(name => {
    const topic = `Against the baselines (${name})`
    const { complete, bases, others, lost } = cellsUnder(study, own, name)
    if (bases.length === 0) return { topic, text: 'No baseline completed all its runs.' }
    const races = racesOf(experiment, bases, others[0])
    const text = paragraph([
      findingOf(experiment, final, races, others),
      inEqualTime(study, final, complete, name),
      oneReplicaNote(experiment, others, 'time'),
      sentence(
        lost.map(cell => cell.label),
        'did not complete every run',
        'did not complete every run'
      )
    ])
    return { topic, text, table: tableOf(experiment, final, races, complete) }
  })
}

function inEqualTime({ experiment, baselines }: Results, final: Metric, cells: Cell[], condition: string): string {
  const match = baselines?.shortened?.[condition]
  if (match === undefined) return ''
  const [base, rival] = [match.label, match.rival].map(label => cellOf(cells, label, condition))
  if (base === undefined || rival === undefined) return ''
  const end = (cell: Cell) => `${final.format(meanOf(final, cell))} after ${duration.format(meanOf(duration, cell))}`
  return `With schedules of about the same duration, the ${finalName(experiment)} is ${end(rival)} for ${rival.label}, and ${end(base)} for ${base.label}${caveat(contrastOf(experiment, final, base, rival))}.`
}

/** Names the baseline that reaches the experiment's own target first, and the strategy that beats it by most. */
export function bestBaselineAtTarget(study: Results, own: readonly Cell[], condition: string): string {
  const { experiment } = study
  const { time } = metrics
  const { bases, others } = cellsUnder(study, own, condition)
  const race = raceTo(experiment, experiment.target, time, bases)
  if (race === undefined) return ''
  const narrow = race.sooner.find(cell => missesNarrowly(cell, experiment.target, bases[0]!))
  if (narrow !== undefined) {
    const misses = `${narrow.runs.size - narrow.reached} of ${narrow.runs.size} runs`
    return `This target gives no fair speedup over the baselines: ${narrow.label} is faster than ${race.best.label}, but misses it in ${misses}.`
  }
  const opening = `The best baseline is ${race.best.label} (${time.format(meanOf(time, race.best))})`
  const ranked = fastestFirst(experiment, time, others)
  const [fastest] = ranked
  const wins = fastest !== undefined && meanOf(time, fastest) < meanOf(time, race.best)
  return paragraph([
    wins
      ? `${opening}, over which ${fastest.label} has the highest speedup, ${speedupText(experiment, race, fastest, ranked.length)}.`
      : `${opening}, and no strategy beats it.`,
    fastest === undefined ? '' : otherSpeedup(experiment, race, racesOf(experiment, bases, others[0])[1], fastest)
  ])
}

/** Says why a strategy has one speedup at the experiment's target, and another at the late target. */
function otherSpeedup(experiment: Experiment, own: Race, late: Race, cell: Cell): string {
  if (!isComplete(experiment, late.time, cell)) return ''
  const [here, there] = [speedupOf(own, cell), speedupOf(late, cell)]
  if (Math.max(here / there, there / here) <= NOTABLE_RATIO) return ''
  const baseline = own.best === late.best ? '' : `, where the best baseline is ${late.best.label}`
  return `The speedup of ${cell.label} depends on the target: it is ${formatRatio(here)} to reach ${own.target}, and ${formatRatio(there)} to stay at ${late.target}${baseline}.`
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
    const cost = change + caveat(contrastOf(experiment, final, late.best, cell, late.choices))
    return `${cell.label} ${first}, ${second}, and changes the ${finalName(experiment)} by ${cost}.`
  })
  const sooner = late.sooner.map(
    cell => `${cell.label} (${final.format(meanOf(final, cell))} after ${duration.format(meanOf(duration, cell))})`
  )
  return paragraph([
    `The best baseline at the early target is ${winner(early)}.`,
    `At the late target it is ${winner(late)}, whose ${finalName(experiment)} is ${final.format(meanOf(final, late.best))}.`,
    sentence(sooner, 'is a faster baseline, but misses that target', 'are faster baselines, but miss that target'),
    ...results,
    ranked.length > MAX_NAMED ? 'The report has the other strategies, of which none is the fastest at either target.' : ''
  ])
}

const speedupOf = ({ time, best }: Race, cell: Cell): number => pairedRatio(bySeed(cell, time.of), bySeed(best, time.of)).ratio

/** @param strategies - the number of strategies of which `cell` was picked as the fastest */
function speedupText(experiment: Experiment, race: Race, cell: Cell, strategies = 1): string {
  if (!isComplete(experiment, race.time, cell)) return ''
  if (cell === race.best) return 'best baseline'
  const speedup = speedupOf(race, cell)
  // The side that wins may have been picked for its luck.
  const contrast = contrastOf(experiment, race.time, race.best, cell, speedup > 1 ? strategies : race.choices)
  return formatRatio(speedup) + intervalText(contrast) + caveat(contrast)
}

function caveat(contrast: Contrast | undefined): string {
  if (contrast === undefined) return ' (not tested)'
  if (contrast.isUntested) return ' (not tested, because the seeds agree exactly)'
  return contrast.verdict === 'unclear' ? ' (not significant)' : ''
}

function tableOf(experiment: Experiment, final: Metric, races: Race[], cells: Cell[]): Table {
  const columnsOf = (race: Race, cell: Cell) => {
    const speedup = speedupText(experiment, race, cell)
    return [speedup === '' ? 'missed' : race.time.format(meanOf(race.time, cell)), speedup]
  }
  return {
    head: ['strategy', ...races.flatMap(({ target }) => [`time to ${target}`, 'speedup']), finalName(experiment)],
    rows: cells.map(cell => [cell.label, ...races.flatMap(race => columnsOf(race, cell)), final.format(meanOf(final, cell))])
  }
}
