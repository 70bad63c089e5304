// Works out the delimiter, the title rows and the header of a delimited file from its first rows.
import { MalformedError, TooLargeError } from '../../../common/index.ts'
import type { UriOptions } from '../../options.ts'
import { isMissingNumber, isNumber } from '../tables/cells.ts'
import { counted, quote } from '../tables/common.ts'
import { type Dialect, MAX_COLUMNS, QUOTINGS, type Quoting, Tokenizer } from './tokenizer.ts'

const SAMPLE_ROWS = 200
const SAMPLE_CELLS = 20_000
const MAX_TITLE_ROWS = 50
const UNIT = /^([\p{Sc}%]|°\p{L}?|\[.+\])$/u
/** Hive separates the columns of a text file with Ctrl-A. */
export const HIVE_DELIMITER = '\x01'
const DELIMITERS = { tab: '\t', semicolon: ';', comma: ',', pipe: '|', space: ' ', hive: HIVE_DELIMITER }

export interface SniffOptions {
  delimiter: string | undefined
  quote: Quoting | undefined
  header: boolean | undefined
  skipRows: number | undefined
  /** The label column that the user named. A row that contains it is a header. */
  label: string | undefined
  missing: ReadonlySet<string>
}

/** @param dialect - the dialect, if the format fixes it */
export function sniffOptions(options: UriOptions, missing: string[], dialect?: Dialect): SniffOptions {
  const hive = [HIVE_DELIMITER, '\\x01', '\\001', '\\u0001', '^A'].map(text => [text, HIVE_DELIMITER] as const)
  const named = (text: string) => new Map<string, string>([...Object.entries(DELIMITERS), ['\\t', '\t'], ...hive]).get(text)
  const expected = `one ASCII character or one of ${Object.keys(DELIMITERS).join(', ')}`
  return {
    delimiter:
      dialect?.delimiter ?? options.parse('delimiter', expected, text => named(text) ?? (/^[\t\x20!#-~]$/.test(text) ? text : undefined)),
    quote: dialect?.quote ?? options.choice('quote', QUOTINGS),
    header: options.flag('header'),
    skipRows: options.integer('skip-rows', 0, 10_000),
    label: options.has('label') ? options.all('label')[0] : undefined,
    missing: new Set(missing)
  }
}

interface Row {
  /** The row's number in the file, from 1. */
  number: number
  cells: string[]
  /** The number of cells up to the last one that is not empty. */
  used: number
  strayQuotes: number
  isUnclosed: boolean
}

export interface Table {
  dialect: Dialect
  /** The header's cells, or undefined if the file has no header. */
  header: string[] | undefined
  /** A record has at least `width` cells. Any further cells are empty. */
  width: number
  /** The number of the first row after the titles and the header. */
  firstRow: number
  titles: string[]
}

function sampleRows(bytes: Buffer, dialect: Dialect, skip: number, isComplete: boolean): Row[] {
  const tokenizer = new Tokenizer(bytes, dialect)
  const rows: Row[] = []
  for (let number = 1, cells = 0; rows.length < SAMPLE_ROWS && (cells < SAMPLE_CELLS || rows.length < 8) && tokenizer.next(); number++) {
    if (!isComplete && tokenizer.position === bytes.length && rows.length > 0) break
    if (number <= skip || tokenizer.isEmptyFrom(0)) continue
    const row = tokenizer.cells()
    const strayQuotes = tokenizer.strayQuotes + Number(tokenizer.isUnclosed)
    rows.push({ number, cells: row, used: row.findLastIndex(cell => cell !== '') + 1, strayQuotes, isUnclosed: tokenizer.isUnclosed })
    cells += row.length
  }
  return rows
}

/** Returns the most common number of cells, and of equally common ones that of the later rows. */
function usualWidth(rows: Row[]): number {
  const groups = [...Map.groupBy(rows, row => row.cells.length)]
  const [best] = groups.sort(([a, first], [b, second]) => Number(b > 1) * second.length - Number(a > 1) * first.length || b - a)
  return best?.[0] ?? 0
}

/** Rates a dialect by how many rows it gives the same width, and by how many of its cells are free of other delimiters. */
function rate(rows: Row[], { delimiter }: Dialect): number {
  const width = usualWidth(rows)
  const regular = rows.filter(row => row.cells.length === width && row.strayQuotes === 0)
  const cells = regular.flatMap(row => row.cells)
  if (width < 2 || cells.length === 0) return 0
  const numbers = cells.filter(isNumber).length
  if (delimiter === ' ' && (numbers * 2 < cells.length || regular.length * 2 < rows.length)) return 0
  const isMixed = (cell: string) => cell.includes(HIVE_DELIMITER) || (/[,;\t|"]/.test(cell) && !isNumber(cell))
  const mixed = delimiter === HIVE_DELIMITER ? 0 : cells.filter(isMixed).length
  return (regular.length / rows.length + 1 - mixed / cells.length) / (delimiter === ' ' ? 2 : 1)
}

/**
 * @param bytes - the start of the file, or all of it if `isComplete`
 * @throws MalformedError if the layout is ambiguous
 */
export function sniff(bytes: Buffer, isComplete: boolean, options: SniffOptions, fileName: string): Table {
  const declared = /^"?sep=([\t\x20!#-~])"?[,;\t]*[\r\n]/i.exec(bytes.toString('latin1', 0, 200))?.[1]
  const skip = options.skipRows ?? (declared ? 1 : 0)
  const given = options.delimiter ?? declared
  const start = bytes.subarray(0, 2 ** 18)
  const quotingsFor = (delimiter: string): Quoting[] => {
    if (options.quote !== undefined) return [options.quote]
    // Hive quotes nothing, but Spark does with the same delimiter.
    if (delimiter === HIVE_DELIMITER) return ['double', 'none']
    const quotings: Quoting[] = start.includes('\\"') ? ['double', 'backslash'] : ['double']
    // A stray quote in one of the first rows would hide that the file has tabs.
    const isBroken = (quote: Quoting) =>
      sampleRows(bytes, { delimiter, quote }, skip, isComplete)
        .slice(0, 2)
        .some(row => row.isUnclosed)
    return delimiter === '\t' && quotings.every(isBroken) ? ['none'] : quotings
  }
  const candidates = (given ? [given] : Object.values(DELIMITERS).filter(delimiter => delimiter === ',' || start.includes(delimiter)))
    .flatMap(delimiter => quotingsFor(delimiter).map(quote => ({ delimiter, quote })))
    .map(dialect => {
      const rows = sampleRows(bytes, dialect, skip, isComplete)
      return { dialect, rows, rating: rate(rows, dialect) }
    })
  const best = candidates.reduce((best, other) => (other.rating > best.rating ? other : best))
  const { dialect, rows } = best.rating > 0 ? best : (candidates.find(({ dialect }) => dialect.delimiter === ',') ?? best)
  if (rows.length === 0) throw new MalformedError(`${fileName}: the file has no rows`)
  const cells = usualWidth(rows)
  if (cells > MAX_COLUMNS) throw new TooLargeError(`${fileName} has more than ${MAX_COLUMNS} columns; store such rows as arrays in Parquet`)

  const titles = options.skipRows === undefined ? countTitles(rows, cells, options) : 0
  const [first, ...body] = rows.slice(titles)
  const regular = body.filter(row => row.cells.length === cells)
  const hasHeader = options.header ?? isHeader(first, regular, options)
  if (hasHeader === undefined) {
    throw new MalformedError(
      `${fileName}: row ${first.number} (${quote(first.cells.join(dialect.delimiter))}) has both numbers and words above columns of ` +
        'numbers; pass --data-option header=1 if it names the columns, or --data-option header=0 if it is data'
    )
  }
  const used = regular.reduce((max, row) => Math.max(max, row.used), 0)
  const table = { dialect, titles: rows.slice(0, titles).map(row => row.cells.slice(0, row.used).join(dialect.delimiter)) }
  if (!hasHeader)
    return {
      ...table,
      header: undefined,
      width: used > 0 ? Math.max(used, Math.min(cells, first.used)) : first.used,
      firstRow: first.number
    }
  let header = first.cells
  // NumPy writes the header as a comment, and R leaves out the cell above its row names.
  if (header[0].startsWith('#') && header[0] !== '#') header = header.with(0, header[0].replace(/^#\s*/, ''))
  else if (header[0] === '#' && dialect.delimiter === ' ') header = header.slice(1)
  const hasRowNames = header.length === used - 1 && regular.every((row, i) => row.cells[0] === String(i + 1))
  if (hasRowNames) header = ['', ...header]
  const named = header.findLastIndex(cell => cell !== '') + 1
  if (regular.length > 0 && (header.length < used || named > cells)) {
    const hint =
      dialect.delimiter === ',' && used > named
        ? 'put quotes around values that contain a comma, name every column, '
        : 'correct the header, '
    throw new MalformedError(
      `${fileName}: the header in row ${first.number} has ${counted(named, 'name')}, but most rows have ${counted(cells, 'cell')}; ` +
        `${hint}or pass --data-option skip-rows=${first.number} if that row is not the header`
    )
  }
  // A second row with only words above the columns of numbers holds units or descriptions.
  const [second] = body
  const numeric = numericColumns(regular.slice(1), options).map(column => second.cells[column] ?? '')
  const isFilled = (cell: string) => !isMissingNumber(cell, options.missing)
  const words = numeric.filter(isFilled)
  // One word could be a mistake in a record, unless it looks like a unit or the row has nothing else.
  const isOneUnit = words.length === 1 && (UNIT.test(words[0]) || (cells > 1 && second.cells.filter(isFilled).length === 1))
  const hasUnits = (words.length > 1 || isOneUnit) && !numeric.some(isNumber)
  if (hasUnits) table.titles.push(second.cells.join(dialect.delimiter))
  return { ...table, header, width: Math.max(named, used), firstRow: (hasUnits ? second : first).number + 1 }
}

/** Counts the rows above the table. They are mostly empty or have another width, and they are not rows of numbers. */
function countTitles(rows: Row[], width: number, options: SniffOptions): number {
  // The header is the first row that has the label's name, whatever stands above it.
  const labelRow = rows
    .slice(0, MAX_TITLE_ROWS)
    .findIndex(row => row.cells.some(cell => cell.toLowerCase() === options.label?.toLowerCase()))
  const isAllWords = (row: Row) => !row.cells.some(isNumber)
  if (labelRow > 0 && rows[labelRow].cells.length === width && rows.slice(0, labelRow + 1).every(isAllWords)) return labelRow
  const filled = (row: Row) => row.cells.filter(cell => cell !== '')
  const full = rows.reduce((max, row) => (row.cells.length === width ? Math.max(max, filled(row).length) : max), 0)
  const isWord = (cell: string) => !isNumber(cell) && !isMissingNumber(cell, options.missing)
  const isSparse = (row: Row) => filled(row).length * 2 <= full && filled(row).some(isWord)
  const mayBeTitle = (row: Row) => isSparse(row) || row.cells[0].startsWith('#') || (filled(row).length < full && isWord(filled(row)[0]))
  for (let count = 1; count < Math.min(MAX_TITLE_ROWS, rows.length - 1) && mayBeTitle(rows[count - 1]); count++) {
    const [row, next] = [rows[count], rows[count + 1]]
    const body = rows.slice(count + 1).filter(other => other.cells.length === width)
    const isAboveHeader = mayBeTitle(row) && filled(next).length > filled(row).length && filled(next).every(isWord)
    if (isSparse(row) || isAboveHeader || row.used > width + 1 || row.cells.length < width - 1) continue
    // Among columns of words, any row looks like a header, so only clear titles are skipped there.
    const isClear = rows.slice(0, count).every(title => isSparse(title) || title.cells[0].startsWith('#'))
    if ((isClear || numericColumns(body, options).length > 0) && isHeader(row, body, options)) return count
  }
  // Without a header below them, only comments and lines of plain text are titles.
  const isPlainText = (row: Row) => filled(row).length === 1 && width > 1 && (row.cells.length === 1 || full > 2) && isWord(row.cells[0])
  const isComment = (row: Row) => row.cells[0].startsWith('#') && row.cells.length !== width && row.cells.length !== width + 1
  const first = rows.findIndex(row => !isPlainText(row) && !isComment(row))
  return Math.max(0, first)
}

function numericColumns(body: Row[], { missing }: SniffOptions): number[] {
  return [...(body[0]?.cells.keys() ?? [])].filter(column => {
    const cells = body.map(row => row.cells[column]).filter(cell => !isMissingNumber(cell, missing))
    return cells.filter(isNumber).length * 2 > cells.length
  })
}

/** Returns whether a row names the columns of `body`, or undefined if it could as well be data. */
function isHeader({ cells }: Row, body: Row[], options: SniffOptions): boolean | undefined {
  const numeric = numericColumns(body, options)
  const above = numeric.map(column => cells[column] ?? '').filter(cell => !isMissingNumber(cell, options.missing))
  const words = above.filter(cell => !isNumber(cell)).length
  if (words * 2 > above.length || (options.label !== undefined && !isNumber(options.label) && cells.includes(options.label))) return true
  // pandas numbers the columns of a frame that has no names, and years are common as names too.
  const numbers = above.filter(isNumber).map(Number)
  const isSequence = numbers.length >= (words > 0 ? 2 : 3) && numbers.every((value, i) => value === numbers[0] + i)
  const hasFractions = body.some(row => numeric.some(column => /[.,]/.test(row.cells[column])))
  if (isSequence && (words > 0 || numbers.length > 4 || (numbers[0] === 0 && hasFractions))) return true
  if (words > 0) return undefined
  if (above.length > 0) return false
  if (body.length === 0) return !cells.some(isNumber)
  const others = body.filter(row => row.cells.some((cell, column) => cell !== cells[column]))
  return !cells.some((cell, column) => cell !== '' && others.some(row => row.cells[column] === cell))
}
