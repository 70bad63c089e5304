import type { Experiment } from '../types.ts'

/** The metric that a learning curve shows. The report has a switch between the two. */
export type Measure = 'error' | 'loss'

/** A figure of the report: a Vega-Lite specification with inline data. */
export interface Figure {
  /** The base name of the figure's files. */
  name: string
  /** Present for learning curves, which are drawn once per measure. */
  measure?: Measure
  title: string
  /** The caption, which is also the alternative text for screen readers. */
  caption: string
  spec: Record<string, unknown>
}

/** The colour-blind-safe Okabe-Ito palette, with grey in place of yellow, which is too pale for lines. */
export const COLOURS = ['#0072B2', '#D55E00', '#009E73', '#CC79A7', '#56B4E9', '#E69F00', '#000000', '#999999']
/** Dash patterns distinguish lines without colour. There is one fewer than there are colours, so that combinations rarely repeat. */
export const DASHES = [
  [1, 0],
  [6, 3],
  [2, 2],
  [8, 2, 2, 2],
  [4, 1],
  [10, 4],
  [1, 3]
]
const SHAPES = ['circle', 'square', 'triangle-up', 'diamond', 'cross', 'triangle-down', 'triangle-right', 'triangle-left']

const HEIGHT = 210
/** The gap between adjacent panels, which keeps their axis labels apart. */
const SPACING = 40

/** Returns the width of a panel. A single panel is wider. */
export const widthOf = ({ delays }: Experiment): number => (delays.length === 1 ? 460 : 300)

/** Returns ticks at 1, 2 and 5 times each power of ten in a range. With fewer than two it returns undefined, and Vega chooses. */
function roundTicks(least: number, greatest: number): number[] | undefined {
  const ticks: number[] = []
  // A loss of exactly 0 cannot be shown on a logarithmic axis.
  if (!(least > 0 && greatest < Number.POSITIVE_INFINITY)) return undefined
  for (let decade = Math.floor(Math.log10(least)); decade <= Math.log10(greatest); decade++) {
    for (const digit of [1, 2, 5]) ticks.push(Number(`${digit}e${decade}`))
  }
  const inside = ticks.filter(tick => tick >= least && tick <= greatest)
  return inside.length < 2 ? undefined : inside
}

export function lines(
  experiment: Experiment,
  values: { low: number; high: number }[],
  x: string,
  y: string,
  { logX = false, logY = false }: { logX?: boolean; logY?: boolean }
): Record<string, unknown> {
  const xField = {
    field: 'x',
    type: 'quantitative',
    title: x,
    scale: { type: logX ? 'log' : 'linear', nice: !logX },
    axis: { format: '~s', labelExpr: "datum.value === 0 ? '0' : datum.label", labelOverlap: true }
  }
  const yScale = logY ? { type: 'log', nice: false } : { type: 'linear', domainMin: 0 }
  const ticks = logY ? roundTicks(Math.min(...values.map(v => v.low)), Math.max(...values.map(v => v.high))) : undefined
  const yAxis = ticks === undefined ? {} : { axis: { values: ticks, format: '~g' } }
  const who = labels(experiment)
  return faceted(experiment, values, [
    {
      mark: { type: 'area', opacity: 0.18 },
      encoding: {
        x: xField,
        y: { field: 'low', type: 'quantitative', scale: yScale, title: y, ...yAxis },
        y2: { field: 'high' },
        color: colour(experiment)
      }
    },
    {
      mark: { type: 'line', strokeWidth: 2 },
      encoding: {
        x: xField,
        y: { field: 'mean', type: 'quantitative', scale: yScale, title: y, ...yAxis },
        color: colour(experiment),
        // Colour and dash pattern share one legend.
        strokeDash: { field: 'strategy', type: 'nominal', title: null, scale: { domain: who, range: cycle(DASHES, experiment) } }
      }
    }
  ])
}

/** The mean over seeds for one variant and delay model, drawn as a dot with an error bar. */
export interface Mean {
  strategy: string
  delay: string
  /** Absent if no run produced a value. */
  mean?: number
  /** Absent if fewer than two runs produced a value. */
  low?: number
  high?: number
  note: string
}

export function bars(experiment: Experiment, values: readonly Mean[], title: string, zero: boolean): Record<string, unknown> {
  const y = { field: 'strategy', type: 'nominal', sort: labels(experiment), title: null, axis: { labelLimit: 300 } }
  const x = (field: string) => ({ field, type: 'quantitative', title, scale: { zero, nice: true } })
  return {
    ...faceted(
      experiment,
      values.map(value => ({ ...value, at: value.mean ?? 0 })),
      [
        { mark: { type: 'rule', strokeWidth: 2 }, encoding: { y, x: x('low'), x2: { field: 'high' }, color: colour(experiment, false) } },
        {
          mark: { type: 'point', filled: true, size: 70, opacity: 1 },
          encoding: {
            y,
            x: x('mean'),
            color: colour(experiment, false),
            shape: {
              field: 'strategy',
              type: 'nominal',
              scale: { domain: labels(experiment), range: cycle(SHAPES, experiment) },
              legend: null
            }
          }
        },
        { mark: { type: 'text', align: 'left', dx: 9, dy: -8, fontSize: 10 }, encoding: { y, x: x('at'), text: { field: 'note' } } }
      ],
      { height: { step: 26 } }
    )
  }
}

function faceted(experiment: Experiment, values: object[], layer: object[], size: object = { height: HEIGHT }): Record<string, unknown> {
  return base({
    data: { values },
    facet: { column: { field: 'delay', type: 'nominal', sort: experiment.delays, title: null } },
    spec: { width: widthOf(experiment), ...size, layer },
    resolve: { scale: { x: 'shared', y: 'shared' } }
  })
}

export function base(spec: Record<string, unknown>): Record<string, unknown> {
  return {
    $schema: 'https://vega.github.io/schema/vega-lite/v6.json',
    background: 'white',
    padding: 8,
    spacing: { row: 12, column: SPACING },
    config: {
      font: 'DejaVu Sans, Verdana, sans-serif',
      axis: { labelFlush: false, labelFontSize: 11, titleFontSize: 12, titleFontWeight: 'normal', gridColor: '#e4e4e4' },
      header: { labelFontSize: 12, labelFontWeight: 'bold' },
      legend: {
        labelFontSize: 11,
        labelLimit: 240,
        symbolStrokeWidth: 2.5,
        symbolType: 'stroke',
        symbolSize: 400,
        symbolOpacity: 1,
        orient: 'bottom',
        columns: 3,
        title: null
      },
      view: { stroke: '#bbbbbb' }
    },
    ...spec
  }
}

export function labels(experiment: Experiment): string[] {
  return experiment.strategies.map(s => s.label)
}

export function colour(experiment: Experiment, legend = true): object {
  const scale = { domain: labels(experiment), range: cycle(COLOURS, experiment) }
  return { field: 'strategy', type: 'nominal', title: null, scale, ...(legend ? {} : { legend: null }) }
}

function cycle<T>(values: readonly T[], experiment: Experiment): T[] {
  return experiment.strategies.map((_, i) => values[i % values.length]!)
}
