import type { CurvePoint } from '../curves.ts'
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

/** A band may reach this far beyond the lines, as a share of their range. A wider one would flatten them. */
const BAND_MARGIN = 0.25
/** With more lines than this in a panel, their bands would hide them. */
const MAX_BANDS = 3
/** The distance in pixels between the error bars of lines that end at the same place. */
const BAR_SPACING = 4
/** Panels share an axis only if each of them fills at least this share of it. */
const MIN_FILL = 1 / 3
/** About this many characters of a legend fit below one panel. */
const LEGEND_CHARS = 60
const MAX_TICKS = 9

/** Returns ticks at each power of ten in a range, and at 2 and 5 times that if they fit. With fewer than two, Vega chooses. */
function roundTicks(least: number, greatest: number): number[] | undefined {
  const ticks: number[] = []
  // A loss of exactly 0 cannot be shown on a logarithmic axis.
  if (!(least > 0 && greatest < Number.POSITIVE_INFINITY)) return undefined
  for (let decade = Math.floor(Math.log10(least)); decade <= Math.log10(greatest); decade++) {
    for (const digit of [1, 2, 5]) ticks.push(Number(`${digit}e${decade}`))
  }
  const inside = ticks.filter(tick => tick >= least && tick <= greatest)
  if (inside.length > MAX_TICKS) return inside.filter(tick => tick.toExponential().startsWith('1'))
  return inside.length < 2 ? undefined : inside
}

/** A point of a line, with the band around it. */
export interface LinePoint extends CurvePoint {
  strategy: string
  delay: string
}

type Range = [least: number, greatest: number]

const rangeOf = (values: readonly number[]): Range => [values.reduce((a, b) => Math.min(a, b)), values.reduce((a, b) => Math.max(a, b))]

/** Returns whether positive values span more than a factor of ten, which a linear axis would squeeze at its lower end. */
export function spansDecade(values: readonly number[]): boolean {
  const [least, greatest] = values.length === 0 ? [0, 0] : rangeOf(values)
  return least > 0 && greatest > 10 * least
}

function canShareAxis(panels: readonly LinePoint[][], position: (point: LinePoint) => number): boolean {
  const [least, greatest] = rangeOf(panels.flat().map(position))
  return panels.map(own => rangeOf(own.map(position))).every(([from, to]) => to - from >= MIN_FILL * (greatest - least))
}

/** Returns the range of a vertical axis, which has all lines and as much of their bands as leaves them readable. */
function shownRange(points: readonly LinePoint[], isLog: boolean): Range {
  const [forth, back] = isLog ? [Math.log, Math.exp] : [Number, Number]
  const [least, greatest] = rangeOf(points.map(({ mean }) => forth(mean)))
  const [low, high] = rangeOf(points.flatMap(point => [point.low, point.high]))
  const span = greatest - least || high - low || Math.abs(least) || 1
  const beyond = (share: number): Range => [back(least - share * span), back(greatest + share * span)]
  const [near, far] = [beyond(0.03), beyond(BAND_MARGIN)]
  return [Math.min(near[0], Math.max(far[0], low)), Math.max(near[1], Math.min(far[1], high))]
}

/** Returns how {@link lines} shows the intervals of these points: as bands, as a bar at the end of each line, or not at all. */
export function intervalStyle(values: readonly LinePoint[]): 'bands' | 'bars' | undefined {
  if (!values.some(({ low, high }) => low < high)) return undefined
  const panels = Map.groupBy(values, ({ delay }) => delay).values()
  return panels.some(own => new Set(own.map(({ strategy }) => strategy)).size > MAX_BANDS) ? 'bars' : 'bands'
}

/** Leaves each line the interval of its last point only. Bars that would cover each other get an `offset` in pixels. */
function withEndBars(values: readonly LinePoint[]): (LinePoint & { offset?: number })[] {
  const offsets = new Map<LinePoint, number>()
  for (const panel of Map.groupBy(values, ({ delay }) => delay).values()) {
    const ends = Array.from(Map.groupBy(panel, ({ strategy }) => strategy).values(), line => line.at(-1)!).filter(end => end.low < end.high)
    for (const end of ends) {
      const covered = ends.filter(
        other => offsets.has(other) && Math.abs(other.x - end.x) <= 0.01 * end.x && other.low < end.high && end.low < other.high
      )
      const taken = new Set(covered.map(other => offsets.get(other)))
      let offset = 0
      while (taken.has(offset)) offset += BAR_SPACING
      offsets.set(end, offset)
    }
  }
  return values.map(point =>
    offsets.has(point) ? { ...point, offset: offsets.get(point) } : { ...point, low: point.mean, high: point.mean }
  )
}

/** Draws a line per variant, with its intervals. @param options.oneReplica - the labels of the variants whose line the legend marks as such */
export function lines(
  experiment: Experiment,
  points: LinePoint[],
  x: string,
  y: string,
  { logX = false, oneReplica = [] }: { logX?: boolean; oneReplica?: readonly string[] } = {}
): Record<string, unknown> {
  const style = intervalStyle(points)
  const values = style === 'bars' ? withEndBars(points) : points
  const logY = spansDecade(values.map(({ mean }) => mean))
  const panels = [...Map.groupBy(values, ({ delay }) => delay).values()]
  const shared = {
    x: experiment.conditions === undefined && canShareAxis(panels, point => (logX ? Math.log(point.x) : point.x)),
    y: canShareAxis(panels, ({ mean }) => (logY ? Math.log(mean) : mean))
  }
  const rows = (shared.y ? [values] : panels).flatMap(own => {
    const [floor, ceiling] = shownRange(own, logY)
    return own.map(point => ({ ...point, floor, ceiling }))
  })
  const xTicks = logX && shared.x ? roundTicks(...rangeOf(values.map(point => point.x))) : undefined
  const xField = {
    field: 'x',
    type: 'quantitative',
    title: x,
    scale: { type: logX ? 'log' : 'linear', nice: !logX },
    axis: {
      format: '~s',
      labelExpr: "datum.label === '' || datum.value >= 1 ? datum.label : format(datum.value, '~g')",
      labelOverlap: true,
      labelSeparation: 4,
      ...(xTicks && { values: xTicks })
    }
  }
  const yTicks = logY && shared.y ? roundTicks(rows[0]!.floor, rows[0]!.ceiling) : undefined
  const yField = (field: string) => ({
    field,
    type: 'quantitative',
    title: y,
    scale: { type: logY ? 'log' : 'linear', nice: false, ...(!logY && { zero: false }) },
    axis: { labelOverlap: true, ...(logY && { format: '~g' }), ...(yTicks && { values: yTicks }) }
  })
  const suffix = ' (one replica)'
  const longest = Math.max(...labels(experiment).map(label => label.length + (oneReplica.includes(label) ? suffix.length : 0)))
  const legend = {
    values: labelsAmong(experiment, values),
    columns: Math.max(1, Math.min(3, Math.floor((LEGEND_CHARS * Math.min(1.5, panels.length)) / longest))),
    labelExpr: `datum.label + (indexof(${JSON.stringify(oneReplica)}, datum.value) < 0 ? '' : '${suffix}')`
  }
  const color = { ...colour(experiment), legend }
  const layer = [
    // This invisible mark gives each panel its range.
    {
      mark: { type: 'rule', opacity: 0, aria: false },
      transform: [{ aggregate: [], groupby: ['floor', 'ceiling'] }],
      encoding: { y: yField('floor'), y2: { field: 'ceiling' } }
    },
    {
      mark:
        style === 'bars'
          ? { type: 'rule', strokeWidth: 1.5, xOffset: { expr: 'datum.offset' }, x2Offset: { expr: 'datum.offset' } }
          : { type: 'area', opacity: 0.18 },
      transform: [
        ...(style === 'bars' ? [{ filter: 'isValid(datum.offset)' }] : []),
        { calculate: 'max(datum.low, datum.floor)', as: 'bottom' },
        { calculate: 'min(datum.high, datum.ceiling)', as: 'top' }
      ],
      encoding: { x: xField, y: yField('bottom'), y2: { field: 'top' }, color }
    },
    { mark: { type: 'line', strokeWidth: 2 }, encoding: { x: xField, y: yField('mean'), color, strokeDash: dash(experiment) } }
  ]
  return faceted(experiment, rows, { height: HEIGHT, layer }, shared)
}

/** The mean over seeds for one variant and delay model, drawn as a dot with an error bar. */
export interface Mean {
  strategy: string
  delay: string
  /** One of {@link RATE_NAMES}. */
  rate: string
  /** Absent if no run produced a value. */
  mean?: number
  /** Absent if fewer than three runs produced a value. */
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
    scale:
      scale === 'log'
        ? { type: 'log', nice: false, domain: logDomain }
        : { zero: scale === 'zero', nice: true, ...(scale === 'linear' && { padding: 10 }) },
    axis: ticks === undefined ? { tickCount: 6 } : { values: ticks, format: '~g' }
  })
  const both = new Set(values.map(value => value.rate)).size > 1
  const domain = Object.values(RATE_NAMES)
  const rate = { field: 'rate', type: 'nominal', title: null }
  const row = {
    y: { field: 'strategy', type: 'nominal', scale: { domain: labelsAmong(experiment, values) }, title: null },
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
  const rows = values.map(value => {
    const panel = values.filter(({ delay }) => experiment.conditions === undefined || delay === value.delay)
    const ends = panel.flatMap(({ mean, low = mean, high = mean }) => (mean === undefined ? [] : [low!, high!]))
    const [from, to] = [scale === 'zero' ? 0 : Math.min(...ends), Math.max(...ends)]
    const end = value.high ?? value.mean
    // In the right half, a note beside its interval would leave the panel, so it goes above.
    return { ...value, end, isAbove: scale !== 'log' && end !== undefined && end > (from + to) / 2 }
  })
  const above = { ...note, align: 'right', dx: -6, dy: -7 }
  return faceted(experiment, rows, {
    height: both ? { step: 40, for: 'position' } : { step: 26 },
    layer: [
      { mark: { type: 'rule', strokeWidth: 2 }, encoding: { ...marked, x: x('low'), x2: { field: 'high' } } },
      { mark: { type: 'point', filled: true, size: 70, opacity: 1 }, encoding: { ...marked, ...shape, x: x('mean') } },
      { transform: [{ filter: '!datum.isAbove' }], mark: note, encoding: { ...row, text, x: x('end') } },
      { transform: [{ filter: 'datum.isAbove' }], mark: above, encoding: { ...row, text, x: x('end') } },
      { transform: [{ filter: '!isValid(datum.mean)' }], mark: note, encoding: { ...row, text, x: { value: 0 } } }
    ]
  })
}

/** Repeats a panel for each delay model, in rows that fit a page. A single panel has no heading. */
export function faceted(
  experiment: Experiment,
  values: object[],
  panel: object,
  // The times of different conditions may differ by orders of magnitude.
  shared = { x: experiment.conditions === undefined, y: true }
): Record<string, unknown> {
  const { delays, conditions } = experiment
  const facet = { field: 'delay', type: 'nominal', sort: delays, title: null, ...(delays.length === 1 && { header: { labels: false } }) }
  return base({
    data: { values },
    ...(delays.length > (conditions === undefined ? 3 : 2) ? { facet, columns: 2 } : { facet: { column: facet } }),
    spec: { width: widthOf(experiment), ...panel },
    resolve: { scale: { x: shared.x ? 'shared' : 'independent', y: shared.y ? 'shared' : 'independent' } }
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
      // A limit of 0 never shortens a label.
      axis: { labelLimit: 0, labelFlush: false, labelFontSize: 11, titleFontSize: 12, titleFontWeight: 'normal', gridColor: '#e4e4e4' },
      header: { labelFontSize: 12, labelFontWeight: 'bold' },
      legend: {
        labelFontSize: 11,
        labelLimit: 0,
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

/** Leaves out the variants that have nothing to draw, such as one machine in a figure of the traffic. */
function labelsAmong(experiment: Experiment, values: readonly { strategy: string }[]): string[] {
  return labels(experiment).filter(label => values.some(({ strategy }) => strategy === label))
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
