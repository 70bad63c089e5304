import { join } from 'node:path'
import { makeFolder } from '../../../mesh/state/index.ts'
import type { Store } from '../store.ts'
import { resultsOf, type Study } from '../study.ts'
import { type Cell, summarise } from '../summary.ts'
import { withBaselines } from './against-baselines.ts'
import { type FigureChoice, reportFigures } from './chosen-figure.ts'
import type { Figure } from './drawing.ts'
import { type Finding, findingsOf, scopeOf } from './findings.ts'
import { renderPng, renderSvg } from './render.ts'
import { html } from './report.ts'
import { csv, parquet } from './tables.ts'
import { warningsOf } from './warnings.ts'

/** Returns the findings as numbered lines, the paragraph on the comparison's size and limits, and the warnings. */
export function summaryOf(study: Study): string {
  const cells = cellsOf(study)
  return readingOf(findingsOf(study, cells), scopeOf(study, cells), warningsOf(study))
}

export function readingOf(findings: readonly Finding[], scope: string, warnings: readonly string[]): string {
  const lines = findings.map(({ topic, text }, i) => `${i + 1}. ${topic}: ${text}`)
  return [...lines, '', scope, ...warnings.map(text => `Warning: ${text}`)].join('\n')
}

const cellsOf = ({ experiment, reported, chance }: Study): Cell[] => summarise(experiment, reported.results, reported.failures, chance)

/**
 * Writes a study's page, figures, tables and findings. It executes no runs.
 *
 * @returns the cells and the text of `reading.txt`
 * @throws InvalidParametersError if the chosen figure cannot be drawn; the report then has its usual one
 */
export async function writeReport(
  study: Study,
  store: Pick<Store, 'path' | 'file'>,
  signal: AbortSignal,
  choice?: FigureChoice
): Promise<{ cells: Cell[]; summary: string }> {
  const { experiment, tuning } = study
  const cells = cellsOf(study)
  const baselines = withBaselines(study)
  const all = [...cells, ...baselines.cells]
  const { drawn, main, error } = reportFigures({ experiment: baselines.experiment, cells: all, tuning }, choice, experiment)
  const figures = await writeFigures(drawn, main, store, signal)
  const runs = resultsOf(study)
  const summary = summaryOf(study)
  store.file('results.csv', csv(runs))
  store.file('results.parquet', parquet(runs))
  store.file('reading.txt', `${summary}\n`)
  store.file('report.html', html({ study, cells, figures, main }))
  if (error !== undefined) throw error
  return { cells: all, summary }
}

/** Writes each figure as SVG, PNG and Vega-Lite, and the one called `main` also as `figure.svg`. */
export async function writeFigures(
  drawn: readonly Figure[],
  main: string | undefined,
  store: Pick<Store, 'path' | 'file'>,
  signal?: AbortSignal
): Promise<{ figure: Figure; svg: string }[]> {
  const figures = []
  makeFolder(join(store.path, 'figures'))
  for (const figure of drawn) {
    signal?.throwIfAborted()
    const svg = await renderSvg(figure.spec)
    figures.push({ figure, svg })
    if (figure.name === main) store.file('figure.svg', svg)
    store.file(join('figures', `${figure.name}.svg`), svg)
    store.file(join('figures', `${figure.name}.png`), await renderPng(svg))
    store.file(join('figures', `${figure.name}.vl.json`), `${JSON.stringify(figure.spec)}\n`)
  }
  return figures
}
