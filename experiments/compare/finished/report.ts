import { existsSync, readFileSync, rmSync } from 'node:fs'
import { join } from 'node:path'
import { InvalidParametersError } from '../../../common/index.ts'
import { bytes, type CsvValue, count, formatCsv } from '../../../common/text/index.ts'
import { makeFolder } from '../../../mesh/state/index.ts'
import { writeAtomicallySync } from '../../../system/disk/index.ts'
import { haveSameSeeds } from '../contrasts.ts'
import { LOGGED_VALUES } from '../report/assumptions.ts'
import { type FigureChoice, reportFigures } from '../report/chosen-figure.ts'
import { findingsOfRuns, SPEEDUPS, seedsWithoutEffect } from '../report/findings.ts'
import { escaped, figureElement, findingsElement, listElement, moreFigures, page, resultTables, tableElement } from '../report/report.ts'
import type { Table } from '../report/result-tables.ts'
import { parquetOf, rows } from '../report/tables.ts'
import { counted, list, paragraph, sentence, shortList } from '../report/wording.ts'
import { readingOf, writeFigures } from '../report/write.ts'
import { MIN_SEEDS } from '../statistics.ts'
import { targetText } from '../target.ts'
import type { FinishedComparison } from './compare.ts'
import type { Group } from './groups.ts'
import type { FinishedRun } from './run.ts'
import { type FinishedStudy, studyOf } from './study.ts'

const TITLE = 'Comparison of finished runs'
const ASSUMPTIONS = [
  LOGGED_VALUES,
  "Times run from the first logged step to the last, by the trainers' clocks, without the time between a stop and a resume.",
  'Step times and staleness come from the logged steps.'
]
/** The columns of a study's results that a run folder does not record. */
const UNKNOWN_COLUMNS = ['delay', 'network', 'churned', 'wall_s', 'gradmesh', 'code', 'onnxruntime', 'node']

const seconds = (ms: number): string => `${(ms / 1000).toFixed(1)} s`
const strategyOf = ({ spec }: FinishedRun): string => `${spec.strategy}${spec.balance ? ' --balance' : ''}`

function targetSentence({ target }: FinishedComparison): string {
  if (Number.isNaN(target.score)) return 'There is no target, because every run has diverged.'
  return `The target is ${targetText(target)} or ${target.higherIsBetter ? 'higher' : 'lower'}.`
}

export function runTable({ runs, target }: FinishedComparison): Table {
  return {
    head: ['run', 'strategy', target.name, 'to target', 'time', 'samples', 'sent'],
    rows: runs.map(run => [
      run.name,
      strategyOf(run),
      Number.isFinite(run.final) ? run.final.toPrecision(4) : 'diverged',
      run.timeToTarget === undefined ? 'missed' : seconds(run.timeToTarget),
      seconds(run.time),
      count(run.samples),
      bytes(run.bytes)
    ])
  }
}

export function trainerTable({ runs }: FinishedComparison): Table {
  return {
    head: ['run', 'trainer', 'last step', 'compute (ms)', 'staleness: mean / max'],
    rows: runs.flatMap(({ name, trainers }) =>
      trainers.map(({ trainer, host, lastStep, computeMs, meanStaleness, maxStaleness }) => [
        name,
        host || trainer,
        count(lastStep),
        computeMs?.toFixed(1) ?? '',
        meanStaleness === undefined ? '' : `${meanStaleness.toFixed(1)} / ${maxStaleness}`
      ])
    )
  }
}

/**
 * Writes the files of a study's report, and replaces those of an earlier call.
 *
 * @returns the path of `report.html`, and the findings without the warnings
 * @throws InvalidParametersError
 */
export async function writeFinishedReport(
  comparison: FinishedComparison,
  out: string,
  choice?: FigureChoice
): Promise<{ path: string; reading: string }> {
  if (existsSync(join(out, 'experiment.yaml'))) throw new InvalidParametersError(`${out} belongs to an experiment; give another --out`)
  const path = join(out, 'report.html')
  const writing = (write: () => void): void => {
    try {
      write()
    } catch (cause) {
      throw new InvalidParametersError(`cannot write to the output folder ${out}: ${(cause as Error).message}`, { cause })
    }
  }
  const file = (name: string, content: string | Uint8Array) =>
    writing(() => writeAtomicallySync(join(out, name), [content], { flush: 'nothing' }))
  writing(() => {
    makeFolder(join(out, 'figures'))
    if (existsSync(path)) removeFigures(out, readFileSync(path, 'utf8'))
  })

  const study = studyOf(comparison)
  const { experiment, cells } = study
  const { drawn, main, error } = reportFigures({ experiment, cells }, choice)
  const figures = await writeFigures(drawn, main, { path: out, file })
  // If every run has diverged, the first finding says so, and there is nothing to rank.
  const findings = findingsOfRuns(study, cells).slice(0, Number.isNaN(comparison.target.score) ? 1 : undefined)
  const scope = scopeOf(comparison, study)
  const table = resultRows(comparison, study)
  file('results.csv', formatCsv(table))
  file('results.parquet', parquetOf(table))
  file('reading.txt', `${readingOf(findings, scope, comparison.warnings)}\n`)
  const sections = [
    `<h1>${TITLE}</h1>`,
    findingsElement(findings),
    listElement('Warnings', comparison.warnings),
    ...figures.filter(({ figure }) => figure.name === main).map(figureElement),
    `<h2>Setup</h2><p>${escaped(scope)}</p>`,
    listElement(
      'Groups',
      comparison.groups.map(({ label, runs }) => `${label}: ${list(runs.map(run => run.name))}`)
    ),
    ...resultTables(experiment, cells),
    tableElement(runTable(comparison), 'Runs'),
    tableElement(trainerTable(comparison), 'Trainers'),
    ...moreFigures(
      experiment,
      figures.filter(({ figure }) => figure.name !== main)
    ),
    listElement('Assumptions', ASSUMPTIONS)
  ]
  file('report.html', page(TITLE, sections))
  if (error !== undefined) throw error
  return { path, reading: readingOf(findings, scope, []) }
}

/** Deletes the files of an earlier report's figures, which would be taken for those of other runs or of another score. */
function removeFigures(out: string, report: string): void {
  if (!report.includes(`<h1>${TITLE}</h1>`)) return
  const names = Array.from(report.matchAll(/<figure id="([\w-]+)"/g), ([, name]) => name)
  const files = names.flatMap(name => ['svg', 'png', 'vl.json'].map(type => join('figures', `${name}.${type}`)))
  for (const file of ['figure.svg', ...files]) rmSync(join(out, file), { force: true })
}

function scopeOf(comparison: FinishedComparison, { experiment, cells }: FinishedStudy): string {
  const { groups, runs, target, otherScores } = comparison
  const tested = cells.filter(cell => cell.runs.size >= MIN_SEEDS)
  const isPaired = tested.every(cell => haveSameSeeds(cell.runs, tested[0]!.runs))
  const stopped = runs.filter(run => run.saved !== undefined).map(run => `${run.name} (step ${count(run.saved!.step)})`)
  const withoutCurve = runs.filter(run => run.curves.get(target.name)!.length < 2).map(run => run.name)
  const advice = experiment.script === undefined ? '; train with --evaluate-every' : ''
  return paragraph([
    `The groups are ${list(groups.map(group => `${group.label} (${counted(group.runs.length, 'run')})`))}.`,
    ...groups.map(optionsSentence),
    `The score is ${target.name}.`,
    otherScores.length > 0 ? `To compare ${shortList(otherScores)} instead, pass --score.` : '',
    targetSentence(comparison),
    tested.length < 2
      ? 'No difference is tested, because that needs two groups with at least three runs each.'
      : `A difference is significant if its 95 % confidence interval excludes zero. ${isPaired ? 'The runs are paired by seed.' : 'Groups with different seeds are compared without pairing.'} Each comparison has its own chance of 5 % to find a difference where there is none. ${SPEEDUPS}`,
    seedsWithoutEffect(experiment, cells),
    stopped.length > 0 ? `The final score is that of an earlier, saved model for ${shortList(stopped)}.` : '',
    sentence(withoutCurve, `has only one value, and so no curve${advice}`, `have only one value each, and so no curve${advice}`)
  ])
}

/** A label shows only the options in which groups differ, and a short job replaces some defaults by itself. */
function optionsSentence({ label, runs }: Group): string {
  const options = Object.entries(runs[0]!.spec.strategyOptions ?? {}).map(option => option.join('='))
  return options.every(option => label.split(' ').includes(option)) ? '' : `${label} has run with ${list(options)}.`
}

/** The columns after the first eight are those of a study. */
function resultRows({ runs, target }: FinishedComparison, { reported }: FinishedStudy): Record<string, CsvValue>[] {
  const ofStudy = new Map(rows(reported.results).map(row => [row['run'], row]))
  return runs.map(run => {
    const first = {
      run: run.name,
      strategy: strategyOf(run),
      state: run.state,
      score: run.final,
      time_to_target_ms: run.timeToTarget ?? null,
      time_ms: run.time,
      samples: run.samples,
      bytes: run.bytes
    }
    const others = Object.entries(ofStudy.get(run.name)!).filter(([name]) => !(name in first) && !UNKNOWN_COLUMNS.includes(name))
    const seed = run.spec.ownSeed ? null : (run.spec.seed ?? null)
    return { ...first, score_name: target.name, saved_step: run.saved?.step ?? null, ...Object.fromEntries(others), seed }
  })
}
