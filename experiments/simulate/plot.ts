import { COLOURS } from '../compare/report/drawing.ts'
import { renderPng, renderSvg } from '../compare/report/render.ts'
import type { PlanRow } from './plan.ts'
import type { Prediction } from './simulate.ts'

/** Plots throughput, efficiency and traffic against the number of trainers, as a Vega-Lite specification with inline data. */
export function planFigure(title: string, rows: readonly PlanRow[]): Record<string, unknown> {
  const strategies = [...new Set(rows.map(row => row.strategy))]
  const networks = [...new Set(rows.map(row => row.network))]
  // A logarithmic axis cannot show zero.
  const positive = (x: number) => (x > 0 ? x : null)
  const values = rows.map(row => ({
    ...row,
    samplesPerSecond: positive(row.samplesPerSecond),
    percent: row.efficiency * 100,
    megabytes: positive(row.bytesPerStep / 1e6)
  }))
  const trainers = [...new Set(rows.map(row => row.trainers))].sort((a, b) => a - b)
  const panel = (field: string, name: string, scale: object) => ({
    width: 300,
    height: 240,
    mark: { type: 'line', strokeWidth: 2, point: { size: 40, filled: true } },
    encoding: {
      x: {
        field: 'trainers',
        type: 'quantitative',
        title: 'trainers',
        scale: { type: 'log', base: 2, nice: false },
        axis: { values: trainers, format: 'd', labelOverlap: true }
      },
      y: { field, type: 'quantitative', title: name, scale, axis: { format: '~s' } },
      color: {
        field: 'strategy',
        type: 'nominal',
        title: 'strategy',
        scale: { domain: strategies, range: strategies.map((_, i) => COLOURS[i % COLOURS.length]) }
      },
      strokeDash: { field: 'network', type: 'nominal', title: 'network', scale: { domain: networks } },
      shape: { field: 'network', type: 'nominal', title: 'network', scale: { domain: networks } }
    }
  })
  return {
    $schema: 'https://vega.github.io/schema/vega-lite/v6.json',
    title: { text: title, fontSize: 14, anchor: 'start' },
    background: 'white',
    padding: 8,
    config: {
      font: 'DejaVu Sans, Verdana, sans-serif',
      axis: { labelFontSize: 11, titleFontSize: 12, titleFontWeight: 'normal', gridColor: '#e4e4e4' },
      legend: { labelFontSize: 11, titleFontSize: 11, symbolStrokeWidth: 3, orient: 'right', labelLimit: 220 },
      view: { stroke: '#bbbbbb' }
    },
    data: { values },
    hconcat: [
      panel('samplesPerSecond', 'throughput (samples/s)', { type: 'log', nice: false }),
      panel('percent', 'efficiency (%)', { domain: [0, 100] }),
      panel('megabytes', 'sent per trainer per step (MB)', { type: 'log', nice: false })
    ]
  }
}

/** Plots the result of `simulate`, and returns the contents of an SVG or PNG file. */
export async function plotPrediction({ title, rows }: Prediction, format: 'svg' | 'png' = 'svg'): Promise<Uint8Array> {
  const svg = await renderSvg(planFigure(title, rows))
  return format === 'svg' ? Buffer.from(svg) : await renderPng(svg)
}
