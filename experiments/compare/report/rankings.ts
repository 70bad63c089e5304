// The sentences that compare variants with their baselines. Each function returns an empty string if it has nothing to say.
import { percent } from '../../../common/text/index.ts'
import { baselinesOf, type Contrast, contrastOf, isComplete } from '../contrasts.ts'
import { bestFirst, formatRatio, type Metric, metricOf, metrics } from '../metrics.ts'
import { seriesOf } from '../series.ts'
import { interval, MIN_SEEDS } from '../statistics.ts'
import { bySeed, type Cell, cellOf, seedCount } from '../summary.ts'
import type { Experiment, RunResult } from '../types.ts'
import { list, MAX_NAMED, metricName, paragraph, sentence, shortList } from './wording.ts'

/** The loss of accuracy that the finding on traffic accepts, which is one percentage point. */
const ACCURACY_TOLERANCE = 0.01
/** Traffic is worth a finding if two variants differ by at least this factor. */
const NOTABLE_TRAFFIC_RATIO = 1.2

const UNTESTED = 'cannot be tested, because every seed gives the same values'
const SINGLE = 'cannot be tested, because that needs three runs on each side'
const STILL_IMPROVING =
  'The curves are still improving, and this comparison has not tuned the rates, so a longer run or another rate may change that order.'
/** A difference may not last if the last quarter of the samples has still gained this share of it. */
const OPEN_SHARE = 0.1

const words = {
  time: { verb: 'takes', better: 'faster', worse: 'slower' },
  accuracy: { verb: 'ends at', better: 'more accurate', worse: 'less accurate' },
  loss: { verb: 'ends at', better: 'better', worse: 'worse' },
  score: { verb: 'ends at', better: 'better', worse: 'worse' },
  throughput: { verb: 'trains on', better: 'faster', worse: 'slower' }
}

export const meanOf = (metric: Metric, cell: Cell): number => interval([...bySeed(cell, metric.of).values()]).mean

/** Formats a contrast's speedup or difference with its unit. */
export const changeText = (metric: Metric, { change }: Contrast): string =>
  metric.relative ? `speedup ${formatRatio(change)}` : metric.formatChange(change) + metric.changeUnit

/** Formats the interval of a ratio as ` [1.90, 2.11]`, unless it has none or its ends look the same. */
export function intervalText(contrast: Contrast | undefined): string {
  if (contrast === undefined || contrast.isUntested) return ''
  const [low, high] = [contrast.low, contrast.high].map(formatRatio)
  return low === high ? '' : ` [${low}, ${high}]`
}

/** Formats a difference with the half-width of its interval, which shows why a large difference may not be significant. */
function differenceText(metric: Metric, contrast: Contrast): string {
  const half = metric.formatChange((contrast.high - contrast.low) / 2)
  if (Number(half) === 0 || contrast.isUntested) return changeText(metric, contrast)
  return `${metric.formatChange(contrast.change)} ± ${half.replace('+', '')}${metric.changeUnit}`
}

/** Returns whether the variants differ in how they compress gradients. */
export const comparesCodecs = ({ strategies }: Experiment): boolean => new Set(strategies.map(({ options }) => options['codec'])).size > 1

/** Says which variants do better or worse than their baseline with one delay model, and which cannot be compared. */
export function ranking(experiment: Experiment, cells: readonly Cell[], by: keyof typeof words, delay: string): string {
  const metric = metricOf(experiment, by)
  const { verb } = words[by]
  const baselines = baselinesOf(experiment)
  const here = cells.filter(cell => cell.delay === delay)
  const complete = here
    .filter(cell => isComplete(experiment, metric, cell))
    .sort((a, b) => bestFirst(metric, meanOf(metric, a), meanOf(metric, b)))
  const value = (cell: Cell) => metric.format(meanOf(metric, cell))
  const groups = [...new Set(baselines.values())].flatMap(label => {
    const base = cellOf(complete, label, delay)
    const others = complete.filter(cell => cell !== base && baselines.get(cell.label) === label)
    const values = others.map(cell => `${cell.label} (${value(cell)})`)
    if (base === undefined) return [sentence(values, 'has a result in every run', 'have a result in every run')]
    const opening = `${label} ${verb} ${value(base)}.`
    if (experiment.seeds.length < MIN_SEEDS) return [opening, values.length === 0 ? '' : `The other runs are ${list(values)}.`]
    const judged = (verdict: Contrast['verdict'] | 'untested') =>
      others.flatMap(cell => {
        const contrast = contrastOf(experiment, metric, base, cell)
        if (contrast === undefined || (contrast.isUntested ? 'untested' : contrast.verdict) !== verdict) return []
        const result = metric.relative
          ? `${value(cell)}, ${changeText(metric, contrast)}${intervalText(contrast)}`
          : differenceText(metric, contrast)
        return [{ label: cell.label, result }]
      })
    const isOpen = !metric.relative && !experiment.tune && others.some(cell => mayStillChange(experiment, metric, base, cell))
    const { better, worse } = isOpen ? { better: 'ahead', worse: 'behind' } : words[by]
    const single = values.filter((_, i) => Math.min(seedCount(experiment, base), seedCount(experiment, others[i]!)) < MIN_SEEDS)
    return [
      opening,
      span(judged('better'), `is ${better}`, `are ${better}`),
      span(judged('worse'), `is ${worse}`, `are ${worse}`),
      span(judged('unclear'), 'does not differ significantly', 'do not differ significantly'),
      span(judged('untested'), UNTESTED, UNTESTED),
      sentence(single, SINGLE, SINGLE),
      isOpen ? STILL_IMPROVING : '',
      by === 'accuracy' ? oppositeLosses(experiment, base, others) : ''
    ]
  })
  const incomplete = here.filter(cell => !complete.includes(cell))
  const missed = by === 'time' ? incomplete.filter(cell => cell.time.n > 0) : []
  const never = missed.filter(cell => cell.reached === 0).map(cell => cell.label)
  const partly = missed.filter(cell => cell.reached > 0).map(cell => `${cell.label} (${cell.reached} of ${seedCount(experiment, cell)})`)
  const lost = incomplete.filter(cell => !missed.includes(cell)).map(cell => cell.label)
  return paragraph([
    ...groups,
    sentence(never, 'never reaches the target', 'never reach the target'),
    sentence(partly, 'reaches the target only in some runs', 'reach the target only in some runs'),
    sentence(lost, 'is not compared, because not every run completed', 'are not compared, because not every run completed')
  ])
}

/** Returns whether two cells differ significantly at their ends, while one of them is still improving. */
function mayStillChange(experiment: Experiment, metric: Metric, base: Cell, other: Cell): boolean {
  const contrast = contrastOf(experiment, metric, base, other)
  if (contrast === undefined || contrast.verdict === 'unclear') return false
  const lateGain = (run: RunResult) => {
    const before = run.points.findLast(point => point.samples <= 0.75 * run.points.at(-1)!.samples)
    return before && bestFirst(metric, metric.of({ ...run, ...before })!, metric.of(run)!)
  }
  // A run without a curve does not show that it has converged.
  return [base, other].some(cell => !(meanOf({ ...metric, of: lateGain }, cell) <= OPEN_SHARE * Math.abs(contrast.change)))
}

/** Explains why the comparison with the baselines, which uses the loss, can favour the less accurate variant. */
function oppositeLosses(experiment: Experiment, base: Cell, others: readonly Cell[]): string {
  const opposite = others.filter(cell => {
    const verdicts = [metrics.accuracy, metrics.loss].map(metric => contrastOf(experiment, metric, base, cell)?.verdict)
    return verdicts.includes('better') && verdicts.includes('worse')
  })
  if (opposite.length === 0) return ''
  const labels = shortList(opposite.map(cell => cell.label))
  return `The test loss ranks ${labels} the other way, because it also measures how confident each prediction is.`
}

/** Like {@link sentence}, but of a long sorted list it names the first and the last item. */
function span(results: readonly { label: string; result: string }[], singular: string, plural: string): string {
  const items = results.map(({ label, result }) => `${label} (${result})`)
  if (items.length <= MAX_NAMED + 1) return sentence(items, singular, plural)
  if (new Set(results.map(({ result }) => result)).size === 1) return `${items.length} variants ${plural} (${results[0]!.result} each).`
  return `${items.length} variants ${plural}, from ${items[0]} to ${items.at(-1)}.`
}

/** States the range of factors by which one delay model changes the speed to the target, compared with another one. */
export function slowdown(experiment: Experiment, cells: readonly Cell[], from: string, to: string): string {
  const factors = experiment.strategies
    .flatMap(({ label }) => {
      const contrast = contrastOf(experiment, metrics.time, cellOf(cells, label, from), cellOf(cells, label, to))
      return contrast === undefined ? [] : [{ label, contrast }]
    })
    .sort((a, b) => a.contrast.change - b.contrast.change)
    .map(({ label, contrast }) => `${formatRatio(contrast.change)}${intervalText(contrast)} for ${label}`)
  if (factors.length === 0) return ''
  const range = factors.length === 1 ? `of ${factors[0]}` : `between ${factors[0]} and ${factors.at(-1)}`
  return `Compared with ${from}, the speed changes by a factor ${range}.`
}

/** States the speedup and the scaling efficiency of the largest variant of each series. */
export function scaling(experiment: Experiment, cells: readonly Cell[], delay: string): string {
  const sentences = seriesOf(experiment).map(({ members }) => {
    const measured = members.flatMap(member => {
      const { n, mean } = cellOf(cells, member.label, delay)?.throughput ?? { n: 0, mean: 0 }
      return n === 0 ? [] : [{ ...member, rate: mean }]
    })
    if (measured.length < 2) return ''
    const [least, most] = [measured[0]!, measured.at(-1)!]
    const speedup = most.rate / least.rate
    const efficiency = percent((speedup * least.trainers) / most.trainers, 0)
    const peak = measured.reduce((a, b) => (b.rate > a.rate ? b : a))
    const { format } = metrics.throughput
    const contrast = contrastOf(experiment, metrics.throughput, cellOf(cells, least.label, delay), cellOf(cells, most.label, delay))
    return paragraph([
      `${most.label} trains on ${format(most.rate)}, which is ${formatRatio(contrast?.change ?? speedup)}${intervalText(contrast)} times as many as ${least.label} (${efficiency} of linear scaling).`,
      peak === most ? '' : `The peak is ${peak.label} with ${format(peak.rate)}.`
    ])
  })
  return paragraph(sentences)
}

/** States the bytes that the first variant sends, which variant sends the least, and which codec does so while it keeps the accuracy. */
export function traffic(experiment: Experiment, cells: readonly Cell[], delay: string, quality: 'accuracy' | 'loss' | 'score'): string {
  const sent = (cell: Cell) => cell.bytes.mean
  const senders = cells
    .filter(cell => cell.delay === delay && isComplete(experiment, metrics.bytes, cell))
    .sort((a, b) => sent(a) - sent(b))
  const base = cellOf(senders, experiment.strategies[0]!.label, delay)
  if (base === undefined) return ''
  const [least, most] = [senders[0]!, senders.at(-1)!]
  if (sent(most) < NOTABLE_TRAFFIC_RATIO * sent(least) && !comparesCodecs(experiment)) return ''
  const { format } = metrics.bytes
  const saving = (cell: Cell) => `${format(sent(cell))}, or ${formatRatio(sent(base) / sent(cell))} times less`
  const accurate = (cell: Cell) => cell.accuracy.mean >= base.accuracy.mean - ACCURACY_TOLERANCE
  const good = quality === 'accuracy' && comparesCodecs(experiment) ? senders.find(accurate) : undefined
  const final = metricOf(experiment, quality).format(least[quality].mean)
  const outcome = `has a ${metricName(experiment, quality)} of ${final}`
  return paragraph([
    `With ${base.label}, the trainers send ${format(sent(base))} per run.`,
    least === base ? 'No variant sends less.' : `${least.label} sends the least (${saving(least)}), and ${outcome}.`,
    good === undefined || good === least
      ? ''
      : good === base
        ? 'Every variant that sends less loses more than one point of mean accuracy.'
        : `Of the variants that lose at most one point of mean accuracy, ${good.label} sends the least (${saving(good)}).`,
    sent(most) < NOTABLE_TRAFFIC_RATIO * sent(base) ? '' : `${most.label} sends the most (${format(sent(most))}).`
  ])
}
