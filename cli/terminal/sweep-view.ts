/** Shows the progress and the result of `mesh sweep`. */
import { counted, percent, plain, significant, table } from '../../common/text/index.ts'
import type { Round, TrialRow } from '../../library/commands.ts'
import type { SweepOptions, SweepResult } from '../../library/sweep/sweep.ts'
import type { Output } from './output.ts'

export function printingProgress(output: Output, rounds: Round[], metric?: string): Pick<SweepOptions, 'onRound' | 'onStart' | 'onEnd'> {
  const progress = { total: 0, ended: 0, running: 0 }
  const show = () => output.setLive(`${progress.ended} of ${counted(progress.total, 'trial')} ended, ${progress.running} running`)
  return {
    onRound({ round, trials, stored }) {
      Object.assign(progress, { total: trials, ended: stored, running: 0 })
      if (rounds.length > 1)
        output.line(`round ${round} of ${rounds.length}: ${counted(trials, 'trial')} up to ${lengthOf(rounds[round - 1].budget)}`)
      if (stored > 0) output.line(`using the stored results of ${counted(stored, 'trial')}`)
    },
    onStart(started) {
      progress.running++
      output.record({ type: 'started', ...started })
      output.line(`trial ${started.trial}: ${started.adopted ? 'collecting' : 'submitted'} job ${started.job}`)
      show()
    },
    onEnd(row) {
      progress.ended++
      if (row.job !== undefined) progress.running--
      output.record({ type: 'trial', ...row })
      const trial = plain(`trial ${row.trial}${row.flags === '' ? '' : ` (${row.flags})`}`)
      if (row.state === 'failed') output.warn(`${trial} failed: ${row.message}`)
      else output.line(`${trial}: ${row.state === 'done' ? metricsOf(row, metric) : row.state}`)
      show()
    }
  }
}

/** Returns whether the sweep has succeeded. */
export function showResult(output: Output, result: SweepResult): boolean {
  const { metric, trials, best, settings, csv, printedNames } = result
  const failed = trials.filter(({ state }) => state === 'failed').length
  output.endLive()
  output.record({ type: 'sweep', metric: metric ?? null, best: best ?? null, trials, settings, csv, failed })
  output.line()
  output.lines(trialTable(result, output.columns))
  output.line()
  if (settings !== undefined) showSettings(output, result)
  else if (best !== undefined) {
    output.line(`best by ${plain(metric!)}: trial ${best.trial}, ${metricsOf(best, metric)}`)
    output.line(`flags ${plain(best.flags) || '(none of the varied ones)'}`)
    output.line(`job ${plain(best.job ?? '')}`)
    if (best.model) output.line(`model ${best.model}`)
    else if (printedNames !== undefined) output.line(`files ${best.out}`)
  }
  output.line(`table ${csv}`)
  const done = trials.filter(({ state }) => state === 'done')
  const unscored = printedNames === undefined ? [] : done.filter(({ score }) => score === undefined)
  if (unscored.length > 0) {
    const names = printedNames!.length === 0 ? 'the script has printed no value' : `it has printed ${plain(printedNames!.join(', '))}`
    const advice = `repeat the command with --metric NAME or --metric FILE.json:KEY, which runs no trial again; ${names}`
    if (metric === undefined) output.line(`to rank the trials by a result of the script, ${advice}`)
    else output.warn(`${plain(metric)} is missing in ${counted(unscored.length, 'trial')}; ${advice}`)
  }
  if (failed > 0) output.warn(`${counted(failed, 'trial')} failed; repeat the command to try again`)
  else if (done.length === 0) output.warn('no trial trained to the end without diverging; try lower learning rates')
  return failed === 0 && done.length > 0 && (metric === undefined || unscored.length === 0)
}

function trialTable({ metric, trials, printedNames }: SweepResult, columns: number): string[] {
  const names = Object.keys(trials[0].values)
  const isScript = printedNames !== undefined || trials.some(({ logged }) => logged !== undefined)
  const scoreOf = ({ score, accuracy }: TrialRow) =>
    score !== undefined ? significant(score) : accuracy === undefined ? '-' : percent(accuracy)
  const cells: [string, (row: TrialRow) => string][] = [['TRIAL', row => String(row.trial)]]
  for (const name of names) cells.push([`--${name}`, row => plain(row.values[name]) || '-'])
  if (metric !== undefined) cells.push([isScript ? plain(metric).toUpperCase() : 'ACCURACY', scoreOf])
  if (printedNames === undefined) {
    cells.push(['LOSS', row => (row.loss === undefined ? '-' : significant(row.loss))])
    cells.push(['TRAINED', row => (row.loss === undefined ? '-' : lengthOf(row))])
  }
  cells.push(['STATE', row => row.state], ['JOB', row => plain(row.job ?? '-')])
  const head = cells.map(([heading]) => heading)
  const rows = trials.map(row => cells.map(([, cell]) => cell(row)))
  return table(head, rows, { columns, fold: ['JOB', 'TRAINED'].filter(name => head.includes(name)) })
}

function showSettings(output: Output, { metric, settings = [], trials }: SweepResult): void {
  const isShare = trials.some(({ accuracy }) => accuracy !== undefined) && metric === 'accuracy'
  const format = (value: number | undefined): string => (value === undefined ? '-' : isShare ? percent(value) : significant(value))
  const names = Object.keys(settings[0].values)
  const rows = settings.map(({ values, seeds, trials, mean, deviation }) => [
    ...names.map(name => plain(values[name]) || '-'),
    format(mean),
    format(deviation),
    seeds < trials.length ? `${seeds} of ${trials.length}` : String(seeds)
  ])
  const head = [...names.map(name => `--${name}`), `MEAN ${plain(metric!).toUpperCase()}`, 'DEVIATION', 'SEEDS']
  output.lines(table(head, rows, { columns: output.columns }))
  output.line()
  const [first] = settings
  if (settings.length > 1 && first.seeds === first.trials.length) output.line(`flags of the best mean: ${plain(first.flags)}`)
  if (!isShare && settings.every(({ deviation }) => deviation === 0))
    output.warn('all seeds gave the same result; check that the script uses its seed')
}

function metricsOf({ accuracy, loss, logged, reported, score }: TrialRow, metric = reported?.name): string {
  if (logged !== undefined) {
    const value = metric !== undefined && Object.hasOwn(logged, metric) ? `${plain(metric)} ${significant(logged[metric])}, ` : ''
    return `${value}training loss ${significant(loss ?? Number.NaN)}`
  }
  if (loss === undefined) return score === undefined ? 'done' : `${plain(metric!)} ${significant(score)}`
  return `${accuracy === undefined ? '' : `accuracy ${percent(accuracy)}, `}loss ${significant(loss)}`
}

function lengthOf({ epochs, steps }: Round['budget']): string {
  if ((epochs ?? steps) === undefined) return "the script's end"
  return steps === undefined ? counted(epochs!, 'epoch') : counted(steps, 'step')
}
