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
/** The legend's names for the two learning rates of a tuned comparison. */
export const RATE_NAMES = { tuned: 'tuned learning rate', given: 'configured learning rate' }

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
  { logX = false, logY = false, fromZero = true }: { logX?: boolean; logY?: boolean; fromZero?: boolean }
): Record<string, unknown> {
  const xField = {
    field: 'x',
    type: 'quantitative',
    title: x,
    scale: { type: logX ? 'log' : 'linear', nice: !logX },
    axis: { format: '~s', labelExpr: "datum.value < 1 ? format(datum.value, '~g') : datum.label", labelOverlap: true }
  }
  const yScale = logY ? { type: 'log', nice: false } : { type: 'linear', ...(fromZero ? { domainMin: 0 } : { zero: false }) }
  const ticks = logY ? roundTicks(Math.min(...values.map(v => v.low)), Math.max(...values.map(v => v.high))) : undefined
  const yAxis = ticks === undefined ? {} : { axis: { values: ticks, format: '~g' } }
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
        strokeDash: dash(experiment)
      }
    }
  ])
}

/** The mean over seeds for one variant and delay model, drawn as a dot with an error bar. */
export interface Mean {
  strategy: string
  delay: string
  /** One of {@link RATE_NAMES}. */
  rate: string
  /** Absent if no run produced a value. */
  mean?: number
  /** Absent if fewer than two runs produced a value. */
  low?: number
  high?: number
  note: string
}

/** Draws a row per variant. If there are values for both learning rates, the configured one is drawn faintly below the tuned one. */
export function bars(
  experiment: Experiment,
  values: readonly Mean[],
  title: string,
  scale: 'zero' | 'linear' | 'log'
): Record<string, unknown> {
  const means = values.flatMap(({ mean }) => (mean === undefined ? [] : [mean]))
  const [least, greatest] = [Math.min(...means), Math.max(...means)]
  // The last third of a logarithmic axis is left for the notes.
  const logDomain = [least / 1.2, greatest * Math.sqrt((2 * greatest) / least)] as const
  const ticks = scale === 'log' ? roundTicks(...logDomain) : undefined
  const x = (field: string) => ({
    field,
    type: 'quantitative',
    title,
    scale: scale === 'log' ? { type: 'log', nice: false, domain: logDomain } : { zero: scale === 'zero', nice: true },
    axis: ticks === undefined ? { tickCount: 6 } : { values: ticks, format: '~g' }
  })
  const both = new Set(values.map(value => value.rate)).size > 1
  const domain = Object.values(RATE_NAMES)
  const rate = { field: 'rate', type: 'nominal', title: null }
  const row = {
    y: { field: 'strategy', type: 'nominal', scale: { domain: labels(experiment) }, title: null, axis: { labelLimit: 300 } },
    ...(both ? { yOffset: { ...rate, scale: { domain } } } : {})
  }
  const marked = {
    ...row,
    color: colour(experiment, false),
    ...(both ? { opacity: { condition: { test: `datum.rate === '${RATE_NAMES.given}'`, value: 0.45 }, value: 1 } } : {})
  }
  const legend = { symbolSize: 80, symbolStrokeWidth: 0, symbolFillColor: '#555555' }
  const shape = both ? { shape: { ...rate, scale: { domain, range: ['circle', 'diamond'] }, legend } } : {}
  const note = { type: 'text', align: 'left', dx: 8, fontSize: 10 }
  const text = { field: 'note' }
  return faceted(
    experiment,
    values.map(value => ({ ...value, end: value.high ?? value.mean })),
    [
      { mark: { type: 'rule', strokeWidth: 2 }, encoding: { ...marked, x: x('low'), x2: { field: 'high' } } },
      { mark: { type: 'point', filled: true, size: 70, opacity: 1 }, encoding: { ...marked, ...shape, x: x('mean') } },
      { mark: note, encoding: { ...row, text, x: x('end') } },
      { transform: [{ filter: '!isValid(datum.mean)' }], mark: note, encoding: { ...row, text, x: { value: 0 } } }
    ],
    { height: both ? { step: 34, for: 'position' } : { step: 26 } }
  )
}

/** Returns the facet with one panel per delay model. A single panel has no heading. */
export function byDelay({ delays }: Experiment): object {
  return { field: 'delay', type: 'nominal', sort: delays, title: null, ...(delays.length === 1 ? { header: { labels: false } } : {}) }
}

function faceted(experiment: Experiment, values: object[], layer: object[], size: object = { height: HEIGHT }): Record<string, unknown> {
  // The times of different conditions may differ by orders of magnitude.
  const hasConditions = experiment.conditions !== undefined
  return base({
    data: { values },
    ...(hasConditions ? { facet: byDelay(experiment), columns: 2 } : { facet: { column: byDelay(experiment) } }),
    spec: { width: widthOf(experiment), ...size, layer },
    resolve: { scale: { x: hasConditions ? 'independent' : 'shared', y: 'shared' } }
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

/** Returns the dash pattern of each variant, which shares one legend with its colour. */
export function dash(experiment: Experiment): object {
  return { field: 'strategy', type: 'nominal', title: null, scale: { domain: labels(experiment), range: cycle(DASHES, experiment) } }
}

function cycle<T>(values: readonly T[], experiment: Experiment): T[] {
  return experiment.strategies.map((_, i) => values[i % values.length]!)
}
