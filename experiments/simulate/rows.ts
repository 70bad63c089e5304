import { bytes, count, percent, significant, table, width } from '../../common/text/index.ts'
import type { PlanRow } from './plan.ts'

const BAR_COLUMNS = 12
/** The width of the shortest heading above a bar. Shorter bars would save no space. */
const SHORT_BAR_COLUMNS = 9

/** Formats a plan as a table with a bar for each metric. If the bars do not fit in `columns`, they get a second table. */
export function planLines(rows: readonly PlanRow[], columns = 140): string[] {
  const most = (of: (row: PlanRow) => number) => Math.max(...rows.map(of), Number.MIN_VALUE)
  const [fastest, largest] = [most(row => row.samplesPerSecond), most(row => row.bytesPerStep)]
  const lines = (wide: boolean) => {
    const ifWide = (text: string) => (wide ? [text] : [])
    const head = [
      'strategy',
      'network',
      'trainers',
      'samples/s',
      ...ifWide(''),
      'efficiency',
      ...ifWide(''),
      'step',
      'sent/step',
      ...ifWide(''),
      'by'
    ]
    const cells = rows.map(row => [
      row.strategy,
      row.network,
      count(row.trainers),
      row.samplesPerSecond >= 1000 ? count(row.samplesPerSecond) : significant(row.samplesPerSecond),
      ...ifWide(bar(row.samplesPerSecond / fastest)),
      percent(row.efficiency, 1),
      ...ifWide(bar(row.efficiency)),
      Number.isFinite(row.stepMs) ? `${significant(row.stepMs)} ms` : 'none',
      bytes(row.bytesPerStep),
      ...ifWide(bar(row.bytesPerStep / largest)),
      [
        row.method,
        ...(row.churned === undefined ? [] : [`${count(row.churned)} left or joined`]),
        ...(row.unfinished ? ['unfinished'] : [])
      ].join(', ')
    ])
    return table(head, cells, { columns: wide ? Number.POSITIVE_INFINITY : columns, fold: ['by', 'step', 'sent/step'] })
  }
  const below = () => {
    const head = ['strategy', 'network', 'trainers', 'samples/s', 'efficiency', 'sent/step']
    const withBars = (size: number, columns: number) => {
      const cells = rows.map(row => [
        row.strategy,
        row.network,
        count(row.trainers),
        ...[row.samplesPerSecond / fastest, row.efficiency, row.bytesPerStep / largest].map(fraction => bar(fraction, size))
      ])
      return table(head, cells, { columns, fold: ['network', 'trainers'] })
    }
    // Shorten the bars first, so that long strategy names stay whole.
    const full = withBars(BAR_COLUMNS, Number.POSITIVE_INFINITY)
    return ['', ...(full.every(line => width(line) <= columns) ? full : withBars(SHORT_BAR_COLUMNS, columns))]
  }
  const wide = lines(true)
  const unfinished = 'unfinished: churn stopped all progress, so the row covers only the work done until then'
  const fits = wide.every(line => width(line) <= columns)
  return [...(fits ? wide : lines(false)), ...(rows.some(row => row.unfinished) ? [unfinished] : []), ...(fits ? [] : below())]
}

/** Draws a fraction as a bar of up to `size` columns. */
function bar(fraction: number, size = BAR_COLUMNS): string {
  const eighths = Math.round(Math.max(0, Math.min(1, fraction)) * size * 8)
  return '█'.repeat(eighths >> 3) + (['', '▏', '▎', '▍', '▌', '▋', '▊', '▉'][eighths & 7] ?? '')
}
