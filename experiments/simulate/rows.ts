import { bytes, count, figure, percent, table, width } from '../../common/text/index.ts'
import type { PlanRow } from './plan.ts'

/** The lines of a plan, with a bar for each figure; where `columns` have no room for them, in a table of their own below. */
export function planLines(rows: readonly PlanRow[], columns: number): string[] {
  const most = (of: (row: PlanRow) => number) => Math.max(...rows.map(of), Number.MIN_VALUE)
  const [fastest, largest] = [most(row => row.samplesPerSecond), most(row => row.bytesPerStep)]
  const lines = (wide: boolean) => {
    const besides = (text: string) => (wide ? [text] : [])
    const head = [
      'strategy',
      'network',
      'trainers',
      'samples/s',
      ...besides(''),
      'efficiency',
      ...besides(''),
      'step',
      'sent/step',
      ...besides(''),
      'by'
    ]
    const cells = rows.map(row => [
      row.strategy,
      row.network,
      count(row.trainers),
      row.samplesPerSecond >= 1000 ? count(row.samplesPerSecond) : figure(row.samplesPerSecond),
      ...besides(bar(row.samplesPerSecond / fastest)),
      percent(row.efficiency, 1),
      ...besides(bar(row.efficiency)),
      Number.isFinite(row.stepMs) ? `${figure(row.stepMs)} ms` : 'none',
      bytes(row.bytesPerStep),
      ...besides(bar(row.bytesPerStep / largest)),
      [
        row.method,
        ...(row.churned === undefined ? [] : [`${count(row.churned)} died or came`]),
        ...(row.unfinished ? ['unfinished'] : [])
      ].join(', ')
    ])
    return table(head, cells, { columns: wide ? Number.POSITIVE_INFINITY : columns, fold: ['by'] })
  }
  const below = () => [
    '',
    ...table(
      ['strategy', 'network', 'trainers', 'samples/s', 'efficiency', 'sent/step'],
      rows.map(row => [
        row.strategy,
        row.network,
        count(row.trainers),
        bar(row.samplesPerSecond / fastest),
        bar(row.efficiency),
        bar(row.bytesPerStep / largest)
      ]),
      { columns }
    )
  ]
  const wide = lines(true)
  const unfinished = 'unfinished: churn left nobody to train, or nobody the time to get further; figures are of what was done until then'
  const fits = wide.every(line => width(line) <= columns)
  return [...(fits ? wide : lines(false)), ...(rows.some(row => row.unfinished) ? [unfinished] : []), ...(fits ? [] : below())]
}

/** A share as a bar of 12 columns. */
function bar(share: number): string {
  const eighths = Math.round(Math.max(0, Math.min(1, share)) * 96)
  return '█'.repeat(eighths >> 3) + (['', '▏', '▎', '▍', '▌', '▋', '▊', '▉'][eighths & 7] ?? '')
}
