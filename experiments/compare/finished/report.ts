import { existsSync } from 'node:fs'
import { join } from 'node:path'
import { InvalidParametersError } from '../../../common/index.ts'
import { bytes, count, formatCsv } from '../../../common/text/index.ts'
import { makeFolder } from '../../../mesh/state/index.ts'
import { writeAtomicallySync } from '../../../system/disk/index.ts'
import { base, COLOURS, DASHES, type Figure } from '../report/drawing.ts'
import { renderSvg } from '../report/render.ts'
import { escaped, figureElement, page, tableElement } from '../report/report.ts'
import type { Table } from '../report/result-tables.ts'
import { targetText } from '../target.ts'
import type { FinishedComparison } from './compare.ts'
import type { FinishedRun } from './run.ts'

const TITLE = 'Comparison of finished runs'

const seconds = (ms: number): string => `${(ms / 1000).toFixed(1)} s`
const strategyOf = ({ spec }: FinishedRun): string => `${spec.strategy}${spec.balance ? ' --balance' : ''}`

export function targetSentence({ target }: FinishedComparison): string {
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

/** Writes `report.html` and `results.csv`. @returns the path of the first @throws InvalidParametersError */
export async function writeFinishedReport(comparison: FinishedComparison, out: string): Promise<string> {
  if (existsSync(join(out, 'experiment.yaml'))) throw new InvalidParametersError(`${out} belongs to an experiment; give another --out`)
  const sections = [
    `<h1>${TITLE}</h1>`,
    ...[targetSentence(comparison), ...comparison.warnings.map(text => `Warning: ${text}.`)].map(text => `<p>${escaped(text)}</p>`),
    tableElement(runTable(comparison), 'Runs')
  ]
  for (const axis of ['seconds', 'samples'] as const) {
    const figure = curves(comparison, axis)
    sections.push(figureElement({ figure, svg: await renderSvg(figure.spec) }))
  }
  sections.push(tableElement(trainerTable(comparison), 'Trainers'))
  const files = { 'report.html': page(TITLE, sections), 'results.csv': csv(comparison) }
  try {
    makeFolder(out)
    for (const [name, text] of Object.entries(files)) writeAtomicallySync(join(out, name), [text], { flush: 'nothing' })
  } catch (cause) {
    throw new InvalidParametersError(`cannot write to the output folder ${out}: ${(cause as Error).message}`, { cause })
  }
  return join(out, 'report.html')
}

function csv({ runs }: FinishedComparison): string {
  return formatCsv(
    runs.map(run => ({
      run: run.name,
      strategy: strategyOf(run),
      state: run.state,
      score: run.final,
      time_to_target_ms: run.timeToTarget ?? null,
      time_ms: run.time,
      samples: run.samples,
      bytes: run.bytes
    }))
  )
}

function curves({ runs, target }: FinishedComparison, axis: 'seconds' | 'samples'): Figure {
  const values = runs.flatMap(run => run.curves.get(target.name)!.map(point => ({ ...point, seconds: point.time / 1000, run: run.name })))
  const byRun = (range: unknown[]): object => ({ field: 'run', type: 'nominal', title: null, scale: { range } })
  const encoding = {
    x: { field: axis, type: 'quantitative' },
    y: { field: 'value', type: 'quantitative', title: 'score', scale: { zero: false } },
    color: byRun(COLOURS),
    strokeDash: byRun(DASHES)
  }
  return {
    name: axis,
    title: `${target.name} by ${axis}`,
    caption: 'Each line is one run. Neighbouring values of a long series are averaged.',
    spec: base({ data: { values }, width: 560, height: 260, mark: { type: 'line', point: { size: 12 } }, encoding })
  }
}
