import { stripVTControlCharacters } from 'node:util'

const GAP = '  '
/** A column is never wrapped to fewer characters than this. */
const NARROWEST = 8

export interface TableOptions {
  /** The width that the table must fit. @default 80 */
  columns?: number
  /** Headings of the columns that may move to an indented line below each row if the table is too wide, the least important first. */
  fold?: readonly string[]
  /** For each row, sentences that get indented lines below it. */
  notes?: readonly (readonly string[])[]
}

/**
 * Lays out a table so that it fits the terminal without dropping any text. If it is too wide, the columns in `options.fold` move below
 * their rows one by one. If that is not enough, the cells of the widest columns wrap.
 */
export function table(head: readonly string[], rows: readonly string[][], options: TableOptions = {}): string[] {
  const { columns = 80, fold = [], notes = [] } = options
  const widths = head.map((heading, i) => rows.reduce((widest, row) => Math.max(widest, width(row[i] ?? '')), width(heading)))
  let shown = head.map((_, i) => i).filter(i => (widths[i] as number) > 0)
  const excess = (): number => shown.reduce((sum, i) => sum + (widths[i] as number) + GAP.length, -GAP.length) - columns
  for (const heading of fold) if (excess() > 0) shown = shown.filter(i => head[i] !== heading)
  while (excess() > 0) {
    const widest = shown.reduce((a, b) => ((widths[b] as number) > (widths[a] as number) ? b : a))
    if ((widths[widest] as number) <= NARROWEST) break
    widths[widest] = (widths[widest] as number) - 1
  }

  const layOut = (row: readonly string[]): string[] => {
    const cells = shown.map(i => wrap(row[i] ?? '', widths[i] as number))
    return Array.from({ length: Math.max(...cells.map(cell => cell.length)) }, (_, line) =>
      shown
        .map((i, at) => pad(cells[at]?.[line] ?? '', widths[i] as number))
        .join(GAP)
        .trimEnd()
    )
  }
  const below = (row: readonly string[], index: number): string[] => {
    const folded = head.flatMap((heading, i) => (shown.includes(i) || ['', '-'].includes(row[i] ?? '') ? [] : [{ heading, text: row[i] }]))
    const labelled = folded.filter(({ heading }) => heading !== '').map(({ heading, text }) => `${heading.toLowerCase()}: ${text}`)
    // A column without a heading holds a sentence, which gets a line of its own.
    const sentences = folded.filter(({ heading }) => heading === '').map(({ text }) => text as string)
    const room = Math.max(NARROWEST, columns - GAP.length)
    return [...fill(labelled, GAP, room), ...sentences, ...(notes[index] ?? [])].flatMap(line => wrap(line, room)).map(line => GAP + line)
  }
  return [...layOut(head), ...rows.flatMap((row, index) => [...layOut(row), ...below(row, index)])]
}

/** Breaks `text` at spaces into lines of at most `columns` characters. A word that is longer than a line is split. */
export function wrap(text: string, columns: number): string[] {
  if (width(text) <= columns) return [text]
  const pieces = new RegExp(`[^ ]{1,${columns}}`, 'gu')
  return fill(stripVTControlCharacters(text).match(pieces) ?? [''], ' ', columns)
}

/** Returns the printed width of `text`, without its colour codes. */
export function width(text: string): number {
  return stripVTControlCharacters(text).length
}

/** Puts as many items on each line as fit. */
function fill(items: readonly string[], separator: string, columns: number): string[] {
  const lines: string[] = []
  for (const item of items) {
    const last = lines.at(-1)
    if (last !== undefined && width(last + separator + item) <= columns) lines[lines.length - 1] = last + separator + item
    else lines.push(item)
  }
  return lines
}

function pad(text: string, columns: number): string {
  return text + ' '.repeat(Math.max(0, columns - width(text)))
}
