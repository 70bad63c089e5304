import { paired, pairedRatio } from '../statistics.ts'
import { bySeed, type Cell, primaryCells } from '../summary.ts'
import { targetText } from '../target.ts'
import { tunedRates } from '../tuning.ts'
import type { Experiment, RunFailure, Runs } from '../types.ts'

/**
 * Writes a paragraph that states what the comparison shows. Each variant is compared with the first one over paired seeds. A difference is
 * reported only if every seed has a pair and the 95 % confidence interval of the difference excludes zero. The intervals are not corrected
 * for multiple comparisons, and the paragraph says so when there are many.
 *
 * @param all - the cells for both configured and tuned learning rates; the tuned ones are compared
 * @param tuned - the tuning runs
 */
export function conclusions(
  experiment: Experiment,
  all: readonly Cell[],
  failures: readonly RunFailure[],
  tuned: Runs = { results: [], failures: [] }
): string {
  const cells = primaryCells(all)
  const { strategies, delays, seeds, mode, target } = experiment
  const sentences: string[] = []
  const clock = mode === 'simulated' ? 'virtual (simulated, not measured)' : 'measured on this machine'
  const first = strategies[0]!.label
  sentences.push(
    `The comparison uses ${seeds.length} paired seed${seeds.length === 1 ? '' : 's'}, and times are ${clock}. For each seed, every strategy trained on ${experiment.samples} samples from the same initial weights${mode === 'simulated' ? ' and in the same order' : ''}.`
  )
  if (experiment.tune) sentences.push(tuningCaveats(experiment, tuned))
  else if (strategies.length > 1)
    sentences.push('Learning rates were not tuned. A different learning rate may suit a strategy better and change these results.')
  if (seeds.length < 2) {
    sentences.push('One seed gives no confidence intervals, so no conclusions are drawn. The figures show single runs.')
    return [...sentences, excludedRuns(all, failures, tuned)].filter(s => s !== '').join(' ')
  }
  for (const delay of delays) {
    const here = cells.filter(cell => cell.delay === delay)
    const base = here.find(cell => cell.label === first)
    if (base === undefined) continue
    sentences.push(`Delay model ${delay}:`, times(base, here, targetText(target), seeds.length), accuracies(base, here, seeds.length))
  }
  if (delays.length > 1) sentences.push(slowdowns(experiment, cells))
  sentences.push(excludedRuns(all, failures, tuned))
  if (strategies.length * delays.length > 4) {
    sentences.push('The intervals are not corrected for multiple comparisons, so about one in twenty will miss the true value.')
  }
  return sentences.filter(s => s !== '').join(' ')
}

/** Names the variants for which tuning found no clear optimum. */
function tuningCaveats(experiment: Experiment, tuned: Runs): string {
  const rates = tunedRates(experiment, tuned)
  const labels = experiment.strategies.map(({ label }) => label)
  const open = labels.filter(label => rates.get(label)?.beyond !== undefined)
  const none = labels.filter(label => !rates.has(label))
  const parts = [
    open.length > 0
      ? `The best learning rate for ${list(open)} is at the edge of the search range, so a better one may exist and change these results.`
      : '',
    none.length > 0 ? `No learning rate worked for ${list(none)} on every tuning seed, so the configured one was used.` : ''
  ]
  return parts.filter(p => p !== '').join(' ')
}

function times(base: Cell, cells: readonly Cell[], target: string, seeds: number): string {
  const others = cells.filter(cell => cell !== base)
  const own = bySeed(base, r => r.timeToTarget)
  const never = cells.filter(cell => cell.time.n > 0 && cell.reached === 0).map(cell => cell.label)
  const partly = cells.filter(cell => cell.reached > 0 && cell.reached < seeds).map(cell => `${cell.label} (${cell.reached} of ${seeds})`)
  const claims: string[] = []
  const open: string[] = []
  for (const cell of others) {
    const { n, ratio, low, high } = pairedRatio(
      own,
      bySeed(cell, r => r.timeToTarget)
    )
    // Comparing only the seeds that reached the target would introduce survivorship bias.
    if (n < seeds || low === undefined || high === undefined) continue
    const range = `${formatRatio(ratio)} times as long as ${base.label} (95 % interval ${formatRatio(low)} to ${formatRatio(high)})`
    if (high < 1 || low > 1) claims.push(`${cell.label} took ${range}`)
    else open.push(cell.label)
  }
  const parts = [
    claims.length > 0 ? `To reach ${target}, ${claims.join('; ')}.` : '',
    open.length > 0 ? `The time to reach ${target} does not differ significantly from ${base.label} for ${list(open)}.` : '',
    never.length > 0 ? `${list(never)} never reached ${target}.` : '',
    partly.length > 0 ? `Only some runs of ${list(partly)} reached the target, so their times are not compared.` : ''
  ]
  return parts.filter(p => p !== '').join(' ')
}

function accuracies(base: Cell, cells: readonly Cell[], seeds: number): string {
  const claims: string[] = []
  const open: string[] = []
  const own = bySeed(base, r => r.accuracy)
  for (const cell of cells) {
    if (cell === base) continue
    const { n, mean, half } = paired(
      own,
      bySeed(cell, r => r.accuracy)
    )
    if (n < seeds || half === undefined) continue
    if (Math.abs(mean) > half) claims.push(`${cell.label} ${signed(mean)} (${signed(mean - half)} to ${signed(mean + half)})`)
    else open.push(`${cell.label} (within ${((Math.abs(mean) + half) * 100).toFixed(1)} points)`)
  }
  const parts = [
    claims.length > 0 ? `Final accuracy relative to ${base.label}, in percentage points: ${claims.join(', ')}.` : '',
    open.length > 0 ? `Final accuracy does not differ significantly from ${base.label} for ${list(open)}.` : ''
  ]
  return parts.filter(p => p !== '').join(' ')
}

/** States how much longer each variant takes to reach the target with each delay model than with the first one. */
function slowdowns({ delays, strategies, seeds }: Experiment, cells: readonly Cell[]): string {
  const sentences: string[] = []
  for (const delay of delays.slice(1)) {
    const factors: string[] = []
    for (const { label } of strategies) {
      const [baseline, delayed] = [delays[0], delay].map(d => cells.find(c => c.label === label && c.delay === d))
      if (baseline === undefined || delayed === undefined) continue
      const { n, ratio, low, high } = pairedRatio(
        bySeed(baseline, r => r.timeToTarget),
        bySeed(delayed, r => r.timeToTarget)
      )
      if (n === seeds.length && low !== undefined && high !== undefined)
        factors.push(`${label} ${formatRatio(ratio)} (${formatRatio(low)} to ${formatRatio(high)})`)
    }
    if (factors.length > 0)
      sentences.push(`Time to the target with ${delay}, as a multiple of that with ${delays[0]}: ${factors.join(', ')}.`)
  }
  return sentences.join(' ')
}

function excludedRuns(all: readonly Cell[], failures: readonly RunFailure[], tuned: Runs): string {
  const compared = primaryCells(all)
  // If the configured learning rate equals the tuned one, both cells hold the same runs.
  const others = all.filter(
    cell => !compared.includes(cell) && !compared.some(c => c.label === cell.label && c.delay === cell.delay && c.lr === cell.lr)
  )
  const those = (of: 'diverged' | 'unfinished') =>
    [...compared, ...others]
      .filter(cell => cell[of] > 0)
      .map(cell => {
        const rate = others.includes(cell) ? ` at the configured learning rate ${cell.lr}` : ''
        return `${cell.label} with delay model ${cell.delay}${rate} (${cell[of]} of ${cell.runs.size})`
      })
  const tuning = tuned.results.filter(r => r.diverged).length
  const [diverged, unfinished] = [those('diverged'), those('unfinished')]
  const parts = [
    diverged.length > 0 ? `Runs diverged for ${list(diverged)}.` : `No ${tuning > 0 ? 'reported ' : ''}run diverged.`,
    unfinished.length > 0 ? `Unfinished runs are excluded for ${list(unfinished)}.` : '',
    diverged.length + unfinished.length > 0 ? 'Accuracy is not compared for strategies with excluded runs.' : '',
    tuning > 0 ? `${tuning} of ${tuned.results.length} tuning runs diverged, and their learning rates were ruled out.` : '',
    failures.length > 0 ? `${failures.length} ${failures.length === 1 ? 'run failed and is' : 'runs failed and are'} excluded.` : ''
  ]
  return parts.filter(p => p !== '').join(' ')
}

function formatRatio(x: number): string {
  return x >= 100 ? x.toFixed(0) : x >= 10 ? x.toFixed(1) : x.toFixed(2)
}

function signed(fraction: number): string {
  const points = fraction * 100
  return `${points < 0 ? '−' : '+'}${Math.abs(points).toFixed(1)}`
}

function list(items: readonly string[]): string {
  return items.length < 2 ? items.join('') : `${items.slice(0, -1).join(', ')} and ${items.at(-1)}`
}
