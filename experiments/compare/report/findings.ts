import { count, percent, quote } from '../../../common/text/index.ts'
import { learningThreshold } from '../chance.ts'
import { baselinesOf, hasSpread, isComplete } from '../contrasts.ts'
import { metricOf } from '../metrics.ts'
import { loggedNames } from '../scores.ts'
import { MIN_SEEDS } from '../statistics.ts'
import { failuresOf, type Results, type Study } from '../study.ts'
import { subjectOf } from '../subject.ts'
import { type Cell, classifies, isComparable, primaryCells } from '../summary.ts'
import { reaches } from '../target.ts'
import type { Experiment } from '../types.ts'
import { againstBaselines, bestBaselineAtTarget } from './against-baselines.ts'
import { comparesCodecs, ranking, scaling, slowdown, traffic } from './rankings.ts'
import { oneReplicaNote } from './replicas.ts'
import { sensitivity, untunedMetric } from './sensitivity.ts'
import { capitalised, counted, list, metricName, paragraph, shortList } from './wording.ts'

const MAX_FINDINGS = 5

export const SPEEDUPS = 'A speedup above 1 means less time, and brackets hold its interval.'

/** One result of a comparison, in a few sentences. */
export interface Finding {
  topic: string
  text: string
}

/**
 * Returns the findings that a report leads with: three to five, or one more than it has conditions. They always cover the experiment's
 * metric and the learning rate. Runs that did not learn come first, because the rankings can hide them. Other metrics fill the remaining
 * places. The comparison of each condition with its baselines is added before the rankings.
 *
 * @param all - the cells for both configured and tuned learning rates
 */
export function findingsOf(study: Study, all: readonly Cell[]): Finding[] {
  return [...findingsOfRuns(study, all), { topic: 'Learning rate', text: sensitivity(study, all) }]
}

/** Returns the findings that need no tuning. */
export function findingsOfRuns(study: Results, all: readonly Cell[]): Finding[] {
  const { experiment } = study
  const { metric, delays, strategies, trainers } = experiment
  const cells = primaryCells(all)
  const [first, last] = [delays[0]!, delays.at(-1)!]
  const under = (delay: string) => (delays.length > 1 ? ` (${delay})` : '')
  const ranked = (by: typeof metric, delay: string, more = ''): Finding => ({
    topic: capitalised(metricName(experiment, by)) + under(delay),
    text: paragraph([
      ranking(experiment, cells, by, delay),
      by === 'time' ? bestBaselineAtTarget(study, all, delay) : unequalSamples(experiment),
      more,
      oneReplicaNote(
        experiment,
        cells.filter(cell => cell.delay === delay),
        by
      )
    ])
  })
  const quality = 'score' in experiment.target ? 'score' : classifies(study.reported.results) ? 'accuracy' : 'loss'
  const second = metric === 'time' ? quality : 'time'
  const speedups = scaling(experiment, cells, first)
  const bytes = { topic: `Traffic${under(first)}`, text: traffic(experiment, cells, first, quality) }
  const sizesDiffer = new Set(strategies.map(variant => variant.trainers ?? trainers)).size > 1
  const codecs = comparesCodecs(experiment)
  // A list of delays runs from mild to severe, so its ends stand for it. Conditions differ in kind, so each needs a finding of its own.
  const hasManyConditions = experiment.conditions !== undefined && delays.length > 2
  const results = [
    { topic: `Throughput${under(first)}`, text: speedups },
    ranked(metric, first),
    ...(codecs ? [bytes] : []),
    ...(hasManyConditions
      ? delays.slice(1).map(delay => ranked('time', delay))
      : [
          ...(last === first ? [] : [ranked(metric, last, metric === 'time' ? slowdown(experiment, cells, first, last) : '')]),
          ranked(second, last, untunedMetric(experiment, all, metricOf(experiment, second), last))
        ]),
    ...(sizesDiffer && speedups === ''
      ? [{ topic: `Throughput${under(last)}`, text: ranking(experiment, cells, 'throughput', last) }]
      : []),
    ...(codecs || speedups !== '' ? [] : [bytes])
  ].filter(({ text }) => text !== '')
  const failures = [{ topic: 'Runs that did not learn', text: notLearned(study, all) }].filter(({ text }) => text !== '')
  const room = Math.max(MAX_FINDINGS - 1, hasManyConditions ? failures.length + delays.length : 0)
  return [...failures, ...againstBaselines(study, all), ...results.slice(0, room - failures.length)]
}

/** Warns if a variant trains on another number of samples than its baseline, which alone changes its final accuracy and loss. */
function unequalSamples(experiment: Experiment): string {
  const samples = new Map(experiment.strategies.map(variant => [variant.label, variant.samples ?? experiment.samples]))
  const ratioOf = ([label, baseline]: [string, string]) => samples.get(label)! / samples.get(baseline)!
  const gapOf = (pair: [string, string]) => Math.abs(Math.log(ratioOf(pair)))
  const widest = [...baselinesOf(experiment)].reduce((a, b) => (gapOf(b) > gapOf(a) ? b : a))
  if (ratioOf(widest) === 1) return ''
  const [variant, baseline] = widest.map(label => `${count(samples.get(label)!)} for ${label}`)
  return `The numbers of samples differ: ${variant} and ${baseline}.`
}

/** Counts the runs that diverged or ended near chance, by variant. It returns an empty string if there are none. */
function notLearned({ experiment, chance }: Results, all: readonly Cell[]): string {
  const describe = (cells: readonly Cell[]) =>
    [...Map.groupBy(cells, cell => cell.label)].flatMap(([label, own]) => {
      const [diverged, nearChance, runs] = [sum(own, c => c.diverged), sum(own, c => c.nearChance), sum(own, c => c.runs.size)]
      const kinds = [diverged > 0 ? `${diverged} diverged` : '', nearChance > 0 ? `${nearChance} near chance` : ''].filter(k => k !== '')
      return kinds.length === 0 ? [] : [`${label} (${diverged + nearChance} of ${counted(runs, 'run')}: ${kinds.join(', ')})`]
    })
  const compared = describe(primaryCells(all))
  // A script runs only with its tuned settings.
  const hasBoth = experiment.tune && subjectOf(experiment).takesRate
  const configured = hasBoth ? describe(all.filter(cell => cell.rate === 'given')) : []
  if (compared.length + configured.length === 0) return ''
  const outcome = (items: string[]) => (items.length === 0 ? 'every run learned' : `${shortList(items)} did not learn`)
  return paragraph([
    hasBoth
      ? `At the configured learning rates, ${outcome(configured)}. At the tuned rates, which the other findings use, ${outcome(compared)}.`
      : `${outcome(compared)}.`,
    chance !== undefined && all.some(cell => cell.nearChance > 0)
      ? `Guessing the most frequent class scores ${percent(chance, 0)}, and near chance means below ${percent(learningThreshold(chance), 0)}.`
      : ''
  ])
}

/** Writes a paragraph on the size of a comparison, the runs that it leaves out, and the limits of its statistics. */
export function scopeOf(study: Study, all: readonly Cell[]): string {
  const { experiment, tuning } = study
  const { strategies, delays, seeds, tuneSeeds, mode, model, data, target, testSamples } = experiment
  const cells = primaryCells(all)
  const samples = strategies.map(variant => variant.samples ?? experiment.samples)
  const range = [...new Set([Math.min(...samples), Math.max(...samples)])].map(count).join(' to ')
  const tested = testSamples === undefined ? '' : ` and is evaluated on ${count(testSamples)} test samples`
  const runs = cells.flatMap(cell => [...cell.runs.values()])
  const early = runs.filter(
    ({ points: [point], timeToTarget }) => point !== undefined && reaches(point, target) && (timeToTarget ?? point.time) <= point.time
  ).length
  const unfinished = cells.filter(cell => cell.unfinished > 0).map(c => `${c.label} with ${c.delay} (${c.unfinished} of ${c.runs.size})`)
  const failed = failuresOf(study).length
  const diverged = tuning.results.filter(run => run.diverged).length
  const learned = runs.length > 0 && all.every(cell => cell.diverged + cell.nearChance === 0)
  return paragraph([
    subjectOf(experiment).readsData ? `Each run trains ${model} on ${range} samples of ${data}${tested}.` : scriptScope(study),
    `Times are ${mode === 'simulated' ? 'virtual (simulated, not measured)' : 'measured'}.`,
    mode === 'simulated' && experiment.arithmetic === undefined && comparesCodecs(experiment) ? 'Encoding and decoding take no time.' : '',
    seeds.length < MIN_SEEDS
      ? 'Fewer than three seeds give no confidence intervals, so no difference is tested.'
      : `A difference is significant if its 95 % confidence interval over ${seeds.length} paired seeds excludes zero. Each comparison has its own chance of 5 % to find a difference where there is none. ${SPEEDUPS}`,
    seedsWithoutEffect(experiment, cells),
    tuning.results.length === 0
      ? ''
      : `Tuning took ${counted(tuning.results.length, 'run')} with ${counted(tuneSeeds.length, 'other seed')} and ${subjectOf(experiment).readsData ? 'held-out samples' : "the script's own score"}${delays.length > 1 ? ` (${delays[0]})` : ''}${diverged > 0 ? `, of which ${diverged} diverged` : ''}.`,
    learned ? `No reported run diverged${study.chance !== undefined && classifies(runs) ? ' or ended near chance' : ''}.` : '',
    early > 0 ? `${counted(early, 'run')} met the target at the first evaluation, so the true time to the target may be shorter.` : '',
    unfinished.length > 0 ? `Unfinished runs are excluded for ${list(unfinished)}.` : '',
    failed > 0 ? `${counted(failed, 'run')} failed and ${failed === 1 ? 'is' : 'are'} excluded.` : ''
  ])
}

/** Names the variants whose runs all end at the same loss, as they do when a script sets its own seed. */
export function seedsWithoutEffect(experiment: Experiment, cells: readonly Cell[]): string {
  const loss = metricOf(experiment, 'loss')
  const same = cells.filter(cell => cell.runs.size > 1 && isComplete(experiment, loss, cell) && !hasSpread(loss, cell))
  if (same.length === 0) return ''
  const labels = shortList([...new Set(same.map(cell => cell.label))])
  const advice = experiment.script === undefined ? '' : ' Check whether the script sets a seed of its own.'
  return `The seeds have made no difference to ${labels}, so the findings may not hold for other initial weights or another order of the samples.${advice}`
}

function scriptScope({ experiment, reported }: Study): string {
  const { script, args = [], score, target } = experiment
  const samples = reported.results.filter(isComparable).map(run => run.samples)
  const range = [...new Set([Math.min(...samples), Math.max(...samples)])].map(count).join(' to ')
  const others = loggedNames(reported.results).filter(name => 'score' in target && name !== target.name)
  return paragraph([
    `Each run executes ${[script!, ...args].map(quote).join(' ')}${samples.length === 0 ? '' : `, which trains on ${range} samples`}.`,
    score?.name === undefined && others.length > 0 ? `To compare ${shortList(others)} instead, pass --score.` : '',
    score?.target === undefined ? 'The target is the worst final value of any run.' : ''
  ])
}

const sum = (cells: readonly Cell[], of: (cell: Cell) => number): number => cells.reduce((total, cell) => total + of(cell), 0)
