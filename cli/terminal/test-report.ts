import { count, cut, percent, plain, significant, table, width } from '../../common/text/index.ts'
import type { ClassReport, TestReport } from '../../inference/types.ts'

/** With more classes, the report lists only those with the lowest F1 score. */
const MAX_LISTED_CLASSES = 30

/** Formats a test's metrics for a terminal of this many columns. */
export function reportLines(report: TestReport, columns: number): string[] {
  const { samples, loss, accuracy, topK, auc, perplexity, mae, rmse, r2, baseline, seasonalBaseline, classes } = report
  const beside = (error: 'mae' | 'rmse') => (value: number) => {
    if (baseline === undefined) return significant(value)
    const seasonal =
      seasonalBaseline && `; the last season of ${count(seasonalBaseline.season)} rows: ${significant(seasonalBaseline[error])}`
    return `${significant(value)} (repeating the last value: ${significant(baseline[error])}${seasonal ?? ''})`
  }
  const metrics: [string, number | undefined, (value: number) => string][] = [
    ['samples', samples, count],
    ['loss', loss, significant],
    ['perplexity', perplexity, significant],
    ['accuracy', accuracy, percent],
    [`top-${topK?.k} accuracy`, topK?.accuracy, percent],
    ['AUC', auc, fixed],
    ['MAE', mae, beside('mae')],
    ['RMSE', rmse, beside('rmse')],
    ['R²', r2, fixed]
  ]
  const lines = metrics.flatMap(([name, value, format]) => (value === undefined ? [] : `${name.padEnd(17)}${format(value)}`))
  // The classes of a language model are its whole vocabulary.
  if (classes === undefined || (perplexity !== undefined && classes.length > MAX_LISTED_CLASSES)) return lines
  return [...lines, '', ...classLines(report, classes, columns), ...confusionLines(report, classes, columns)]
}

function classLines({ macro, weighted }: TestReport, classes: ClassReport[], columns: number): string[] {
  const many = classes.length > MAX_LISTED_CLASSES
  const worst = () => classes.filter(c => c.support > 0).sort((a, b) => a.f1 - b.f1)
  const support = classes.reduce((sum, c) => sum + c.support, 0)
  const averages = [
    { name: 'macro average', ...macro!, support },
    { name: 'weighted average', ...weighted!, support }
  ]
  const listed = many ? worst().slice(0, MAX_LISTED_CLASSES) : classes
  const rows = [...listed, ...averages].map(c => [plain(c.name), fixed(c.precision), fixed(c.recall), fixed(c.f1), count(c.support)])
  const note = many ? [`These are the ${listed.length} of ${count(classes.length)} classes with the lowest F1; --json lists all.`] : []
  return [...table(['CLASS', 'PRECISION', 'RECALL', 'F1', 'SUPPORT'], rows, { columns }), ...note]
}

function confusionLines({ confusion }: TestReport, classes: ClassReport[], columns: number): string[] {
  if (confusion === undefined) return []
  const tooWide = ['', 'The confusion matrix is too wide for this terminal; --json has it.']
  if (classes.length > MAX_LISTED_CLASSES) return tooWide
  const numbered = classes.some(({ name }, i) => name !== String(i))
  const names = classes.map(({ name }, i) => (numbered ? `${String(i).padStart(2)} ${cut(plain(name), 16)}` : name))
  const nameWidth = Math.max(...names.map(name => width(name)))
  const cellWidth = 1 + String(Math.max(classes.length, ...confusion.flat())).length
  if (nameWidth + 1 + cellWidth * classes.length > columns) return tooWide
  const line = (name: string, cells: number[]) =>
    `${name}${' '.repeat(nameWidth + 1 - width(name))}${cells.map(cell => String(cell).padStart(cellWidth)).join('')}`
  const rows = confusion.map((cells, i) => line(names[i]!, cells))
  return ['', 'confusion matrix (rows are labels, columns are predictions)', line('', [...classes.keys()]), ...rows]
}

function fixed(value: number): string {
  return value.toFixed(4)
}
