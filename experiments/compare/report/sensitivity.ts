import { baselinesOf, contrastOf, isComplete } from '../contrasts.ts'
import { bestFirst, type Metric, metricOf, metrics } from '../metrics.ts'
import type { Study } from '../study.ts'
import { subjectOf } from '../subject.ts'
import { type Cell, cellOf, primaryCells } from '../summary.ts'
import { dimensionsOf, trialsOf, tunedRates } from '../tuning.ts'
import type { Experiment } from '../types.ts'
import { changeText } from './rankings.ts'
import { list, metricName, paragraph, shortList } from './wording.ts'

/**
 * Says whether the ranking by the experiment's metric depends on the learning rate. It repeats each comparison at the configured rates, and
 * checks in the tuning runs whether the better variant also wins with its second-best rate.
 *
 * @param all - the cells for both configured and tuned learning rates
 */
export function sensitivity(study: Study, all: readonly Cell[]): string {
  const { experiment, tuning } = study
  const flag = subjectOf(experiment).takesRate ? '--tune' : '--vary'
  if (!experiment.tune)
    return `The rates were not tuned. Another rate may suit a strategy better and change these findings; ${flag} checks that.`
  const rates = tunedRates(experiment, tuning)
  const labels = experiment.strategies.map(({ label }) => label)
  const open = labels.filter(label => rates.get(label)?.beyond !== undefined)
  const none = experiment.strategies.flatMap(variant =>
    dimensionsOf(experiment, variant).length === 0 || rates.has(variant.label) ? [] : variant.label
  )
  const { clauses: configured, checked } = atConfiguredRates(experiment, all, metricOf(experiment, experiment.metric), experiment.delays)
  const close = closeCalls(study, primaryCells(all))
  const depends = configured.length + close.length > 0
  return paragraph([
    `The rates are tuned for the ${metricName(experiment, experiment.metric)}${depends ? ', and the ranking depends on them' : ''}.`,
    configured.length > 0 ? `At the configured rates, ${configured.join('; ')}.` : '',
    configured.length === 0 && checked ? 'The configured rates give the same significant differences.' : '',
    close.length > 0 ? `In the tuning runs, the second-best rate would lose the lead for ${shortList(close)}.` : '',
    open.length > 0 ? `The best rate for ${list(open)} is at the edge of the search range, so a better one may exist.` : '',
    none.length > 0 ? `No rate worked for ${list(none)} on every tuning seed, so the configured one was used.` : ''
  ])
}

/** Warns if the ranking by a metric that tuning did not optimize is another one at the configured rates. */
export function untunedMetric(experiment: Experiment, all: readonly Cell[], metric: Metric, delay: string): string {
  const { clauses } = atConfiguredRates(experiment, all, metric, [delay])
  return clauses.length === 0 ? '' : `The rates are not tuned for this metric, and at the configured ones ${clauses.join('; ')}.`
}

/**
 * Describes the variants whose comparison with the baseline has another outcome at the configured rates. Each is named at most once.
 * `checked` is false if no comparison could be made at both rates.
 */
function atConfiguredRates(
  experiment: Experiment,
  all: readonly Cell[],
  metric: Metric,
  delays: readonly string[]
): { clauses: string[]; checked: boolean } {
  const [tuned, given] = [primaryCells(all), all.filter(cell => cell.rate === 'given' && delays.includes(cell.delay))]
  const named: Record<'reversed' | 'vanished' | 'appeared' | 'lost', string[]> = { reversed: [], vanished: [], appeared: [], lost: [] }
  let checked = false
  for (const [label, baseline] of baselinesOf(experiment)) {
    const changes = delays.flatMap(delay => {
      const [before, after] = [tuned, given].map(cells =>
        contrastOf(experiment, metric, cellOf(cells, baseline, delay), cellOf(cells, label, delay))
      )
      if (label === baseline || before === undefined || after === undefined) return []
      checked = true
      if (before.verdict === after.verdict) return []
      const where = delays.length > 1 ? ` with ${delay}` : ''
      const text = `${label} (${changeText(metric, after)} instead of ${metric.formatChange(before.change)}${metric.changeUnit}${where})`
      const kind = after.verdict === 'unclear' ? 'vanished' : before.verdict === 'unclear' ? 'appeared' : 'reversed'
      return [{ text, kind } as const]
    })
    const change = changes.find(({ kind }) => kind === 'reversed') ?? changes[0]
    const lost = given.some(cell => {
      if (cell.label !== label || isComplete(experiment, metric, cell)) return false
      return isComplete(experiment, metric, cellOf(tuned, label, cell.delay)!)
    })
    if (change !== undefined) named[change.kind].push(change.text)
    else if (lost) named.lost.push(label)
  }
  const clause = (items: string[], opening: string) => (items.length === 0 ? [] : [`${opening} ${shortList(items)}`])
  const clauses = [
    ...clause(named.reversed, 'the order against the baseline reverses for'),
    ...clause(named.vanished, 'the difference is not significant for'),
    ...clause(named.appeared, 'the difference is significant for'),
    ...clause(named.lost, metric === metrics.time ? 'some runs miss the target for' : 'some runs do not complete for')
  ]
  return { clauses, checked }
}

/** Describes the significant differences that are smaller than the gap between the winner's two best learning rates. */
function closeCalls({ experiment, tuning }: Study, cells: readonly Cell[]): string[] {
  const metric = metricOf(experiment, experiment.metric)
  const delay = experiment.delays[0]!
  const calls = [...baselinesOf(experiment)].flatMap(([label, baseline]) => {
    const verdict = contrastOf(experiment, metric, cellOf(cells, baseline, delay), cellOf(cells, label, delay))?.verdict
    if (verdict === undefined || verdict === 'unclear') return []
    const [winner, loser] = verdict === 'better' ? [label, baseline] : [baseline, label]
    const [second, best] = [trialsOf(experiment, tuning, winner)[1], trialsOf(experiment, tuning, loser)[0]]
    if (second === undefined || best?.score === undefined) return []
    return second.score !== undefined && bestFirst(metric, second.score, best.score) < 0 ? [] : [{ winner, loser }]
  })
  return [...Map.groupBy(calls, call => call.winner)].map(([winner, own]) => `${winner} (over ${shortList(own.map(call => call.loser))})`)
}
