// The charts of one job, of its trainers, or of several runs, with the controls that they share.
import type { VNode } from 'preact'
import { useMemo, useRef, useState } from 'preact/hooks'
import type { Metric, Series, SeriesResponse, TimelineEntry } from '../../api-types.ts'
import { Chart, type ChartProps, type Curve, type Range } from './chart.tsx'
import { jobPath, type PollOptions, usePollAll } from './client.ts'
import { Card, Choice, colorOf, Empty, Loaded, Swatch } from './components.tsx'
import { extent, positive, smooth, type Values } from './curves.ts'
import { count, duration, milliseconds, number, percent, shortId } from './format.ts'
import { setQuery } from './route.ts'

interface Panel {
  title: string
  unit?: string
  /** The metrics, each with its name in the legend. */
  metrics: Partial<Record<Metric, string>>
  format: ChartProps['format']
  fromZero?: boolean
}

const ACCURACY: Panel = { title: 'Test accuracy', metrics: { accuracy: 'Accuracy' }, format: percent }
const RATE: Panel = { title: 'Learning rate', metrics: { lr: 'Learning rate' }, format: number, fromZero: true }
const THROUGHPUT: Panel = {
  title: 'Throughput',
  unit: 'samples/s',
  metrics: { samplesPerSecond: 'Samples/s' },
  format: number,
  fromZero: true
}
const STALENESS: Panel = { title: 'Staleness', unit: 'steps', metrics: { staleness: 'Staleness' }, format: number, fromZero: true }
export const PHASES = { computeMs: 'Compute', exchangeMs: 'Exchange', updateMs: 'Update', dataWaitMs: 'Data wait', saveMs: 'Saving' }

/** For a single job, related metrics share a chart and color tells them apart. */
const COMBINED: Panel[] = [
  { title: 'Loss', metrics: { loss: 'Training', testLoss: 'Test' }, format: number },
  ACCURACY,
  RATE,
  THROUGHPUT,
  { title: 'Time per step', metrics: PHASES, format: milliseconds, fromZero: true },
  STALENESS
]

/** When color tells runs or trainers apart, each metric has its own chart. */
const SEPARATE: Panel[] = [
  { title: 'Training loss', metrics: { loss: 'Loss' }, format: number },
  { title: 'Test loss', metrics: { testLoss: 'Loss' }, format: number },
  ACCURACY,
  RATE,
  THROUGHPUT,
  ...Object.entries(PHASES).map(([metric, title]) => ({
    title,
    unit: 'per step',
    metrics: { [metric]: title },
    format: milliseconds,
    fromZero: true
  })),
  STALENESS
]

const ROUND_NUMBERS = Array.from({ length: 13 }, (_, power) => [1, 2, 5].map(factor => factor * 10 ** power)).flat()
const ROUND_SECONDS = [0.1, 0.2, 0.5, 1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 21_600, 43_200]
const X_AXES = {
  step: { name: 'Step', format: count, increments: ROUND_NUMBERS },
  samples: { name: 'Samples', format: number, increments: ROUND_NUMBERS },
  time: { name: 'Time', format: duration, increments: [...ROUND_SECONDS, ...ROUND_NUMBERS.map(days => days * 86_400)] }
}

const DEFAULT_SMOOTHING = 0.6
const MAX_SMOOTHING = 0.99
const UNSMOOTHED: Metric[] = ['lr', 'testLoss', 'accuracy']
const isUserMetric = (metric: Metric): boolean => metric.startsWith('metrics/')
/** The server reduces each curve to at most MAX_POINTS points, and to fewer if a chart would otherwise exceed POINTS_PER_CHART. */
const MAX_POINTS = 600
const POINTS_PER_CHART = 8000
const MAX_DOTS = 60
const MAX_LEGEND_TRAINERS = 10

interface Settings {
  x: keyof typeof X_AXES
  log: boolean
  smoothing: number
  zoom?: Range
}

function settingsOf(query: URLSearchParams): Settings {
  const numeric = (name: string): number => Number.parseFloat(query.get(name) ?? '')
  const x = query.get('x')
  const [from, to, smoothing] = [numeric('from'), numeric('to'), numeric('smoothing')]
  return {
    x: x === 'time' || x === 'samples' ? x : 'step',
    log: query.get('scale') === 'log',
    smoothing: smoothing >= 0 ? Math.min(smoothing, MAX_SMOOTHING) : DEFAULT_SMOOTHING,
    zoom: from < to && Number.isFinite(to - from) ? [from, to] : undefined
  }
}

/** The name and color of a run or a trainer. */
export interface Identity {
  label: string
  color: string
}

/** Among the curves of trainers, the test results have a color that no trainer has. */
const WHOLE_JOB: Identity = { label: 'Whole job', color: '#828a99' }

interface Props {
  query: URLSearchParams
  jobs: string[]
  poll: PollOptions
  /** For several runs: their identities by job. */
  runs?: Map<string, Identity>
  /** For one job: its trainers' identities. The user can then choose one curve per trainer. */
  trainers?: Map<string, Identity>
  timeline?: TimelineEntry[]
}

export function MetricCharts({ query, jobs, poll, runs, trainers, timeline = [] }: Props): VNode {
  // Browsers limit how often a page may change its URL, so the slider's position is written to it only when the slider is released.
  const [dragged, setDragged] = useState<number>()
  const settings = { ...settingsOf(query), ...(dragged === undefined ? {} : { smoothing: dragged }) }
  const { x, log, smoothing, zoom } = settings
  const byTrainer = trainers !== undefined && query.get('by') === 'trainer'
  const points = Math.max(50, Math.min(MAX_POINTS, Math.floor(POINTS_PER_CHART / ((byTrainer ? trainers.size : jobs.length) || 1))))
  const route = `series?earlier=true&x=${x}&by=${byTrainer ? 'trainer' : 'job'}&points=${points}${zoom ? `&from=${zoom[0]}&to=${zoom[1]}` : ''}`
  const paths = jobs.map(job => jobPath(job, route))
  const answer = usePollAll<SeriesResponse>(paths, poll)
  const current = answer.paths?.join() === paths.join()

  // The previous charts stay in place until the data for new settings has arrived.
  const shown = useRef<ReturnType<typeof viewOf> | undefined>(undefined)
  shown.current = useMemo(() => {
    if (!current || answer.value === undefined) return shown.current
    const identify = (job: number, { trainer }: Series) => {
      if (trainer === undefined) return byTrainer ? WHOLE_JOB : runs?.get(jobs[job])
      return trainers?.get(trainer) ?? { label: shortId(trainer), color: WHOLE_JOB.color }
    }
    return viewOf(answer.value, runs !== undefined || byTrainer ? SEPARATE : COMBINED, identify, settings)
  }, [answer.value, current, log, smoothing])

  const changes = timeline.filter(({ type }) => type === 'generation').slice(1)
  const markers = shown.current?.x === 'step' ? changes.map(({ step, text }) => ({ x: step, text })) : []
  const expanded = query.get('chart')
  return (
    <>
      <div class="toolbar">
        <Choice
          label="Horizontal axis"
          value={x}
          options={{ step: 'Step', samples: 'Samples', time: 'Time' }}
          setting="x"
          resets={['from', 'to']}
        />
        <Choice label="Vertical scale" value={log ? 'log' : 'linear'} options={{ linear: 'Linear', log: 'Log' }} setting="scale" />
        {trainers !== undefined && trainers.size > 1 && (
          <Choice
            label="Curves"
            value={byTrainer ? 'trainer' : 'job'}
            options={{ job: 'Whole job', trainer: 'Per trainer' }}
            setting="by"
          />
        )}
        <label class="slider">
          Smoothing
          <input
            type="range"
            min={0}
            max={MAX_SMOOTHING}
            step={0.01}
            value={smoothing}
            onInput={event => setDragged(event.currentTarget.valueAsNumber)}
            onChange={event => {
              setQuery({ smoothing: event.currentTarget.value })
              setDragged(undefined)
            }}
          />
          <span>{smoothing.toFixed(2)}</span>
        </label>
        <span class="end">
          {zoom ? (
            <button type="button" onClick={() => zoomTo()}>
              Reset zoom
            </button>
          ) : (
            <small class="minor">Drag across a chart to zoom</small>
          )}
        </span>
      </div>
      {byTrainer && trainers.size <= MAX_LEGEND_TRAINERS && <Legend items={[...trainers.values()]} />}
      <Loaded from={{ value: shown.current, error: answer.error }}>
        {view =>
          view.panels.length === 0 ? (
            <Empty title={zoom ? 'No values in this range' : 'No metrics yet'}>
              {zoom ? 'Reset the zoom to see all values.' : 'The charts appear when a trainer reports its first step.'}
            </Empty>
          ) : (
            <div class="charts" aria-busy={!current}>
              {view.panels.map(({ title, unit, format, fromZero = false, curves, log, legend, notes }) => (
                <div key={title} class={expanded === title ? 'expanded' : undefined}>
                  <Card title={title} aside={<ChartHeader title={title} unit={unit} legend={legend} expanded={expanded === title} />}>
                    <Chart
                      {...{ title, curves, markers, format, fromZero }}
                      log={log}
                      xRange={view.xRange}
                      xAxis={X_AXES[view.x]}
                      onZoom={zoomTo}
                    />
                    {notes && <p class="footnote">{notes}</p>}
                  </Card>
                </div>
              ))}
            </div>
          )
        }
      </Loaded>
    </>
  )
}

function ChartHeader({ title, unit, legend, expanded }: { title: string; unit?: string; legend: Identity[]; expanded: boolean }): VNode {
  return (
    <>
      {unit && <small>{unit}</small>}
      <Legend items={legend} />
      <button
        type="button"
        class="icon minor"
        aria-label={`Enlarge ${title}`}
        title="Enlarge"
        aria-pressed={expanded}
        onClick={() => setQuery({ chart: expanded ? undefined : title })}
      >
        <svg viewBox="0 0 16 16" aria-hidden="true">
          <path d={expanded ? 'M13 7H9V3M9 7l5-5M3 9h4v4M7 9l-5 5' : 'M9.5 2.5h4v4M13.5 2.5l-4 4M6.5 13.5h-4v-4M2.5 13.5l4-4'} />
        </svg>
      </button>
    </>
  )
}

export function Legend({ items }: { items: Identity[] }): VNode {
  return (
    <span class="legend end">
      {items.map(({ label, color }) => (
        <span key={label}>
          <Swatch color={color} /> {label}
        </span>
      ))}
    </span>
  )
}

function zoomTo(range?: Range): void {
  const [from, to] = range?.map(value => String(Number(value.toFixed(2)))) ?? []
  setQuery({ from, to })
}

/** Turns the server's series, one response per job, into the curves of each chart. Charts that are always zero are left out. */
function viewOf(
  responses: SeriesResponse[],
  layout: Panel[],
  identify: (job: number, series: Series) => Identity | undefined,
  settings: Settings
) {
  const all = responses.flatMap(({ series }, job) =>
    series.filter(one => one.x.length > 0).map(one => ({ ...one, identity: identify(job, one) }))
  )
  const ownPanels = [...new Set(all.map(series => series.metric).filter(isUserMetric))].map(
    (metric): Panel => ({ title: metric, metrics: { [metric]: metric }, format: number })
  )
  // A script's own values follow the other results, ahead of the rates and times.
  const panels = layout.toSpliced(layout.indexOf(RATE), 0, ...ownPanels).map(panel => {
    const metrics = Object.entries(panel.metrics) as [Metric, string][]
    const log = settings.log && panel !== ACCURACY
    const curves = metrics.flatMap(([metric, label], index) =>
      all
        .filter(series => series.metric === metric)
        .map(series => curveOf(series, series.identity ?? { label, color: colorOf(index) }, { ...settings, log }))
    )
    const values = curves.flatMap(curve => curve.raw)
    const notFinite = values.filter(value => value === null).length
    const notPositive = log ? values.filter(value => value !== null && value <= 0).length : 0
    const notes = [
      notFinite > 0 && `Points that are NaN or infinite: ${count(notFinite)}.`,
      notPositive > 0 && `Points at or below zero, which a log scale hides: ${count(notPositive)}.`
    ]

    return { ...panel, curves, log, legend: metrics.length > 1 ? curves : [], notes: notes.filter(Boolean).join(' ') }
  })
  const [first, last] = settings.zoom ?? extent(all.map(series => series.x)) ?? [0, 1]
  const xRange: Range = first < last ? [first, last] : [Math.max(0, first - 1), last + 1]
  // The chart of a result stays if the user zooms into a range in which it is zero.
  const isShown = ({ curves, fromZero }: (typeof panels)[number]) =>
    curves.some(({ raw }) => (settings.zoom !== undefined && !fromZero) || raw.some(value => value !== 0))
  return { ...settings, xRange, panels: panels.filter(isShown) }
}

function curveOf({ metric, x, y, min, max }: Series, identity: Identity, { log, smoothing }: Settings): Curve {
  const visible = (values: Values): Values => (log ? positive(values) : values)
  const dots = x.length === 1 || ((metric === 'testLoss' || metric === 'accuracy' || isUserMetric(metric)) && x.length <= MAX_DOTS)
  return {
    ...identity,
    x,
    raw: y,
    y: visible(UNSMOOTHED.includes(metric) || isUserMetric(metric) ? y : smooth(y, smoothing)),
    min: visible(min),
    max: visible(max),
    dots
  }
}
