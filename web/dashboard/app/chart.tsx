// A line chart on uPlot. It uses uPlot's faceted mode, in which each curve has x values of its own, because runs and trainers report at
// different steps and times.
import type { VNode } from 'preact'
import { useLayoutEffect, useRef, useState } from 'preact/hooks'
import uPlot from 'uplot'
import { Swatch } from './components.tsx'
import { axisTicks, extent, nearest, paddedRange, positive, type Values } from './curves.ts'

export interface Curve {
  label: string
  color: string
  x: number[]
  /** The values that are drawn, which may be smoothed. */
  y: Values
  /** The values before smoothing, and their extremes in each interval. */
  raw: Values
  min: Values
  max: Values
  /** Whether to mark each point, as for the few evaluations of a run. */
  dots: boolean
}

export type Range = [from: number, to: number]

export interface ChartProps {
  title: string
  curves: Curve[]
  /** Events that are drawn as vertical lines. */
  markers: { x: number; text: string }[]
  xRange: Range
  xAxis: { name: string; format: (x: number) => string; increments: number[] }
  format: (y: number | null) => string
  log: boolean
  /** Whether a linear y axis includes zero. */
  fromZero: boolean
  /** Called with the selected range, or with nothing to show all values again. */
  onZoom: (range?: Range) => void
}

const TOOLTIP_ROWS = 10
/** With more curves than this, their bands would hide each other. */
const MAX_BANDS = 6
const KEYBOARD_POSITIONS = 50
const AXIS_FONT_SIZE = 11
const AXIS_GAP = 6
/** Most labels fit into this width, so that the plots of neighbouring charts line up. */
const MIN_AXIS_WIDTH = 58

export function Chart(props: ChartProps): VNode {
  const container = useRef<HTMLDivElement>(null)
  const plot = useRef<uPlot | undefined>(undefined)
  const latest = useRef(props)
  latest.current = props
  const [cursor, setCursor] = useState<number>()
  const { curves, log, xRange } = props

  useLayoutEffect(() => {
    const element = container.current as HTMLDivElement
    const chart = new uPlot(
      optionsFor(element, () => latest.current, setCursor),
      dataOf(latest.current.curves),
      element
    )
    plot.current = chart
    const resize = new ResizeObserver(() => chart.setSize({ width: element.clientWidth, height: element.clientHeight }))
    resize.observe(element)
    const repaint = (): void => chart.redraw(false)
    addEventListener('themechange', repaint)
    return () => {
      removeEventListener('themechange', repaint)
      resize.disconnect()
      chart.destroy()
    }
  }, [log, curves.map(curve => `${curve.color}${curve.dots}`).join()])

  useLayoutEffect(() => {
    const [low, high] = extent(
      curves.flatMap(curve => (curves.length > MAX_BANDS ? [curve.y] : [curve.y, log ? positive(curve.raw) : curve.raw]))
    ) ?? [1, 1]
    const [min, max] = paddedRange([props.fromZero && !log ? 0 : low, high], log)
    plot.current?.setData(dataOf(curves), false)
    plot.current?.setScale('x', { min: xRange[0], max: xRange[1] })
    plot.current?.setScale('y', { min, max })
  }, [curves, log, xRange[0], xRange[1]])

  const onKeyDown = (event: KeyboardEvent): void => {
    const chart = plot.current
    if (chart === undefined || event.ctrlKey || event.metaKey || event.altKey) return
    const [from, to] = xRange
    const x = cursor ?? to
    const direction = { ArrowLeft: -1, ArrowRight: 1 }[event.key]
    if (direction !== undefined) {
      const next = Math.min(to, Math.max(from, x + (direction * (to - from)) / KEYBOARD_POSITIONS))
      chart.setCursor({ left: chart.valToPos(next, 'x'), top: 0 })
      setCursor(next)
    } else if (event.key === '+' || event.key === '=') props.onZoom([(from + x) / 2, (to + x) / 2])
    else if (event.key === '-' || event.key === 'Escape') props.onZoom()
    else return
    event.preventDefault()
  }

  return (
    <div
      class="chart"
      role="application"
      aria-label={`${props.title} chart. The arrow keys read values, plus zooms in, and Escape resets the zoom.`}
      // biome-ignore lint/a11y/noNoninteractiveTabindex: the chart handles keys
      tabIndex={0}
      onKeyDown={onKeyDown}
      onDblClick={() => props.onZoom()}
      onBlur={() => plot.current?.setCursor({ left: -10, top: -10 })}
    >
      <div class="plot" ref={container} />
      {cursor !== undefined && plot.current !== undefined && <Tooltip {...props} chart={plot.current} x={cursor} />}
    </div>
  )
}

function dataOf(curves: Curve[]): uPlot.AlignedData {
  // uPlot's declarations describe only the data of its aligned mode.
  return [null, ...curves.map(({ x, y }) => [x, y])] as unknown as uPlot.AlignedData
}

function optionsFor(element: HTMLElement, props: () => ChartProps, onCursor: (x?: number) => void): uPlot.Options {
  const { curves, log } = props()
  const style = getComputedStyle(element)
  const axis: uPlot.Axis = {
    stroke: () => style.color,
    font: `${AXIS_FONT_SIZE}px ${style.fontFamily}`,
    ticks: { show: false },
    gap: AXIS_GAP
  }
  const series = curves.map(
    ({ color }): uPlot.Series => ({
      facets: [{ scale: 'x' }, { scale: 'y' }],
      stroke: color,
      width: curves.length > MAX_BANDS ? 1 : 1.75,
      pxAlign: false,
      paths: uPlot.paths.linear?.()
    })
  )
  return {
    mode: 2,
    width: element.clientWidth,
    height: element.clientHeight,
    padding: [10, 20, 0, 0],
    legend: { show: false },
    scales: { x: { time: false, auto: false }, y: { auto: false, distr: log ? 3 : 1 } },
    series: [{}, ...series],
    axes: [
      {
        ...axis,
        scale: 'x',
        size: 28,
        space: 56,
        grid: { show: false },
        incrs: () => props().xAxis.increments,
        values: (_, ticks) => ticks.map(props().xAxis.format)
      },
      {
        ...axis,
        scale: 'y',
        size: (chart, labels) => Math.max(MIN_AXIS_WIDTH, widthOf(chart, labels ?? [], style.fontFamily) + 2 * AXIS_GAP),
        space: 1,
        grid: { stroke: () => style.borderTopColor, width: 1 },
        values: (_, ticks) => ticks.map(props().format),
        // uPlot hides an axis unless one of its increments fits, and its own end below the losses of a diverged run.
        incrs: (_, __, min, max) => [Math.max(5, max - min)],
        splits: (_, __, min, max) => axisTicks(min, max, log),
        filter: (_, ticks) => ticks
      }
    ],
    cursor: {
      y: false,
      points: { show: false },
      dataIdx: () => null,
      drag: { x: true, y: false, setScale: false, dist: 6 },
      bind: { dblclick: () => null }
    },
    hooks: {
      drawAxes: [chart => drawBackground(chart, props(), style.color)],
      draw: [chart => drawDots(chart, props().curves)],
      setCursor: [chart => onCursor((chart.cursor.left ?? -1) < 0 ? undefined : chart.posToVal(chart.cursor.left as number, 'x'))],
      setSelect: [
        chart => {
          const { left, width } = chart.select
          if (width > 0) props().onZoom([chart.posToVal(left, 'x'), chart.posToVal(left + width, 'x')])
          chart.setSelect({ left: 0, top: 0, width: 0, height: 0 }, false)
        }
      ]
    }
  }
}

/** Returns the width of the longest label of an axis, in CSS pixels. */
function widthOf({ ctx }: uPlot, labels: string[], fontFamily: string): number {
  // uPlot remembers the font that it has set, so that must be restored.
  ctx.save()
  ctx.font = `${AXIS_FONT_SIZE}px ${fontFamily}`
  const widths = labels.map(label => ctx.measureText(label).width)
  ctx.restore()
  return Math.ceil(Math.max(0, ...widths))
}

function pixel(chart: uPlot, x: number, y: number): [number, number] {
  return [chart.valToPos(x, 'x', true), chart.valToPos(y, 'y', true)]
}

/** Draws the markers, and behind each curve the band between its extremes, which keeps spikes visible after smoothing. */
function drawBackground(chart: uPlot, { curves, markers }: ChartProps, markerColor: string): void {
  const { ctx, bbox } = chart
  ctx.save()
  ctx.beginPath()
  ctx.rect(bbox.left, bbox.top, bbox.width, bbox.height)
  ctx.clip()
  ctx.lineWidth = devicePixelRatio
  ctx.lineJoin = 'round'
  for (const { x, min, max, color, dots } of curves.length > MAX_BANDS ? [] : curves) {
    if (dots) continue
    const edge = (values: Values) => values.flatMap((y, i) => (y === null ? [] : [pixel(chart, x[i], y)]))
    ctx.beginPath()
    for (const point of [...edge(max), ...edge(min).reverse()]) ctx.lineTo(...point)
    ctx.fillStyle = `${color}22`
    ctx.strokeStyle = `${color}38`
    ctx.fill()
    ctx.stroke()
  }
  ctx.strokeStyle = markerColor
  ctx.setLineDash([3 * devicePixelRatio, 3 * devicePixelRatio])
  ctx.beginPath()
  for (const { x } of markers) {
    const left = Math.round(chart.valToPos(x, 'x', true)) + 0.5
    ctx.moveTo(left, bbox.top)
    ctx.lineTo(left, bbox.top + bbox.height)
  }
  ctx.stroke()
  ctx.restore()
}

function drawDots(chart: uPlot, curves: Curve[]): void {
  const { ctx } = chart
  ctx.save()
  for (const { x, y, color } of curves.filter(curve => curve.dots)) {
    ctx.fillStyle = color
    y.forEach((value, i) => {
      if (value === null) return
      ctx.beginPath()
      ctx.arc(...pixel(chart, x[i], value), 2.5 * devicePixelRatio, 0, 2 * Math.PI)
      ctx.fill()
    })
  }
  ctx.restore()
}

/** Lists each curve's value next to the cursor, and marks the points that the values belong to. */
function Tooltip({ chart, x, curves, markers, format, xAxis, xRange }: ChartProps & { chart: uPlot; x: number }): VNode {
  const tolerance = (xRange[1] - xRange[0]) / KEYBOARD_POSITIONS
  const all = curves.map(curve => ({ curve, i: nearest(curve.x, x) }))
  // A curve that has ended, or has not begun, has no value here.
  const present = all.filter(({ curve }) => x >= curve.x[0] - tolerance && x <= curve.x[curve.x.length - 1] + tolerance)
  const rows = (present.length > 0 ? present : all).sort((a, b) => (b.curve.y[b.i] ?? 0) - (a.curve.y[a.i] ?? 0))
  const xs = rows.map(({ curve, i }) => curve.x[i]).sort((a, b) => a - b)
  const left = (value: number): number => chart.over.offsetLeft + chart.valToPos(value, 'x')
  const side = left(x) > chart.width / 2 ? { right: `${chart.width - left(x) + 12}px` } : { left: `${left(x) + 12}px` }
  const shown = rows.slice(0, TOOLTIP_ROWS)
  return (
    <>
      {shown.map(({ curve: { x, y, color, label }, i }) => {
        const top = chart.over.offsetTop + chart.valToPos(y[i] ?? Number.NaN, 'y')
        return y[i] !== null && <span key={label} class="point" style={{ left: `${left(x[i])}px`, top: `${top}px`, background: color }} />
      })}
      <div class="tooltip" role="status" style={side}>
        <strong>
          {xAxis.name} {xAxis.format(xs[nearest(xs, x)])}
        </strong>
        {shown.map(({ curve, i }) => (
          <div key={curve.label}>
            <Swatch color={curve.color} />
            <span>{curve.label}</span>

            {curve.y[i] !== null && format(curve.raw[i]) !== format(curve.y[i]) && <small>raw {format(curve.raw[i])}</small>}
            <b>{format(curve.y[i] ?? curve.raw[i])}</b>
          </div>
        ))}
        {rows.length > shown.length && <small>and {rows.length - shown.length} more</small>}
        {markers
          .filter(marker => Math.abs(marker.x - x) <= tolerance)
          .slice(0, 2)
          .map(({ text }) => (
            <p key={text}>{text}</p>
          ))}
      </div>
    </>
  )
}
