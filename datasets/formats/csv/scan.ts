// Scans a delimited file once: it finds the records, sets aside the other rows, and samples the cells of each column.
import { isUtf8 } from 'node:buffer'
import { MalformedError } from '../../../common/index.ts'
import { CellCounts, isMissingNumber, isNumber } from '../tables/cells.ts'
import { counted, listNames, quote } from '../tables/common.ts'
import { RowBlocks } from '../tables/row-blocks.ts'
import type { Piece } from '../tables/text-source.ts'
import { type SniffOptions, sniff, type Table } from './sniff.ts'
import { Tokenizer } from './tokenizer.ts'

/** All cells are sampled up to this number. After that, the sampled rows become rarer and rarer. */
const SAMPLE_CELLS = 100_000
const MAX_FOOTER_ROWS = 20
const TOTAL = /^((grand |sub)?totals?|sum|summe|gesamt|gesamtergebnis|somme|average|mean|mittelwert|count)\b.{0,20}$/i

/** Returns whether most lines of a row would have the table's width if quotes meant nothing. */
function looksLikeRecords(row: Buffer, { dialect, width }: Table): boolean {
  const tokenizer = new Tokenizer(row, { ...dialect, quote: 'none' })
  let [lines, records] = [0, 0]
  while (tokenizer.next()) {
    if (tokenizer.isEmptyFrom(0)) continue
    lines++
    if (tokenizer.count === width) records++
  }
  return records > 1 && 2 * records > lines
}

export class CsvScan {
  readonly rows = new RowBlocks()
  /** The layout, which is known after the first piece. */
  table: Table | undefined
  counts: CellCounts[] = []
  /** Whether the sampled cells of the first column are all different, as those of a row index are. */
  hasDistinctFirstCells = true
  /** The rows in which quotes join lines that would be records of their own: how many there are, and the first one's number. */
  readonly merged = { count: 0, firstRow: 0 }
  /** The number of rows on one line whose quotes enclose whole cells. */
  quotedRows = 0
  readonly #name: string
  readonly #options: SniffOptions
  readonly #firstCells = new Set<string>()
  readonly #footers: string[] = []
  readonly #skipped = { 'blank row': 0, 'comment row': 0, 'repeated header row': 0 }
  /** The columns in which no value has been seen yet. They are looked at in every row. */
  #unseen: number[] = []
  #nextSample = 0
  #isUtf8 = true

  constructor(fileName: string, options: SniffOptions) {
    this.#name = fileName
    this.#options = options
  }

  /** Scans the rows of a piece, and returns the number of bytes that they take. */
  scan({ bytes, offset, limit, isLast }: Piece): number {
    if (!this.table) {
      this.table = sniff(bytes, isLast, this.#options, this.#name)
      this.counts = Array.from({ length: this.table.width }, () => new CellCounts())
      this.#unseen = [...this.counts.keys()]
    }
    const { table, rows } = this
    const footerStart = isLast ? this.#findFooter(bytes, table) : bytes.length
    const tokenizer = new Tokenizer(bytes, table.dialect)
    const headerByte = Buffer.from(table.header?.[0] ?? '')[0]
    let consumed = 0
    for (; tokenizer.next() && tokenizer.position <= limit; consumed = tokenizer.position) {
      const firstByte = bytes[tokenizer.rowStart]
      const mayBeHeader = firstByte === headerByte || firstByte === 34 || firstByte === 0xef || headerByte === undefined
      if (tokenizer.isUnclosed) {
        const advice = 'close it, or pass --data-option quote=none if quotes are ordinary characters in this file'
        throw new MalformedError(`${this.#name}, row ${rows.row}: a quote is opened and not closed; ${advice}`)
      }
      if (tokenizer.quotedCells > 0 && tokenizer.strayQuotes === 0 && !tokenizer.spansLines) this.quotedRows++
      if (tokenizer.spansLines && looksLikeRecords(bytes.subarray(tokenizer.rowStart, tokenizer.position), table)) {
        this.merged.count++
        this.merged.firstRow ||= rows.row
      }
      if (rows.row < table.firstRow) rows.skip()
      else if (tokenizer.isEmptyFrom(0)) this.#skip('blank row')
      else if (tokenizer.rowStart >= footerStart) {
        if (firstByte !== 0x1a) this.#footers.push(quote(tokenizer.cells().filter(Boolean).join(' ')))
        rows.skip()
      } else if (tokenizer.count < table.width || !tokenizer.isEmptyFrom(table.width)) {
        if (firstByte === 35) this.#skip('comment row')
        else rows.skip(`${this.#name}, row ${rows.row}: it has ${counted(tokenizer.count, 'cell')} instead of ${table.width}`)
      } else if (mayBeHeader && table.header?.every((name, column) => tokenizer.cell(column) === name)) this.#skip('repeated header row')
      else {
        this.#sample(tokenizer)
        rows.add(offset + tokenizer.rowStart, offset + tokenizer.position, table.width)
      }
    }
    this.#isUtf8 &&= isUtf8(bytes.subarray(0, consumed))
    return consumed
  }

  /** Returns what was skipped or guessed, as phrases that follow the file's name. */
  notes(): string[] {
    const titles = this.table?.titles.map(quote) ?? []
    return [
      ...(this.#isUtf8 ? [] : ['read text that is not UTF-8 as Windows-1252; pass --data-option encoding=NAME for another encoding']),
      ...(titles.length > 0 ? [`skipped ${listNames('title row', titles)}`] : []),
      ...(this.#footers.length > 0 ? [`skipped ${listNames('footer row', this.#footers)}`] : []),
      ...Object.entries(this.#skipped).flatMap(([kind, count]) => (count > 0 ? `skipped ${counted(count, kind)}` : []))
    ]
  }

  #skip(kind: 'blank row' | 'comment row' | 'repeated header row'): void {
    this.#skipped[kind]++
    this.rows.skip()
  }

  #sample(tokenizer: Tokenizer): void {
    const { counts, rows } = this
    const isSampled = rows.count >= this.#nextSample
    if (!isSampled && this.#unseen.length === 0) return
    for (const column of isSampled ? counts.keys() : this.#unseen) {
      if (!tokenizer.isEmpty(column)) counts[column].add(tokenizer.cell(column), this.#options.missing)
    }
    this.#unseen = this.#unseen.filter(column => counts[column].numbers + counts[column].words === 0)
    if (!isSampled) return
    this.#nextSample = rows.count + 1 + Math.floor(rows.count / Math.max(50, SAMPLE_CELLS / counts.length))
    const first = tokenizer.cell(0)
    this.hasDistinctFirstCells &&= !this.#firstCells.has(first)
    if (this.#firstCells.size < 10_000) this.#firstCells.add(first)
  }

  /** Returns the position of the notes and totals below the table. A last row that is merely cut off is not one of them. */
  #findFooter(bytes: Buffer, { dialect, width, firstRow }: Table): number {
    const tokenizer = new Tokenizer(bytes, dialect)
    const starts: number[] = []
    for (let row = this.rows.row; tokenizer.next(); row++) if (row >= firstRow && !tokenizer.isEmptyFrom(0)) starts.push(tokenizer.rowStart)
    const last = starts.slice(-Math.max(MAX_FOOTER_ROWS + 5, Math.min(200, SAMPLE_CELLS / width))).map(start => {
      tokenizer.position = start
      tokenizer.next()
      return { start, cells: tokenizer.cells() }
    })
    const isWord = (cell: string) => !isNumber(cell) && !isMissingNumber(cell, this.#options.missing)
    const isFooter = (cells: string[], above: string[][]): boolean => {
      const column = cells.findIndex(cell => cell !== '')
      const [first, filled] = [cells[column], cells.filter(Boolean).length]
      const others = above.filter(row => row.length >= width).map(row => row[column] ?? '')
      if (!isWord(first) || others.length === 0 || others.some(other => other.startsWith(first))) return false
      const isAmongNumbers = others.filter(isNumber).length * 2 > others.length
      if (TOTAL.test(first)) return isAmongNumbers || (/^(grand )?total|^sum|^gesamt/i.test(first) && !first.includes(' ', 6))
      if (isAmongNumbers) return filled * 2 <= width || (cells.length !== width && !cells.slice(1).some(isNumber))
      return filled === 1 && width > 1 && (first[0] === '\x1a' || (first.includes(' ') && (cells.length === 1 || width > 2)))
    }
    let end = last.length
    const cellsBefore = (row: number) => last.slice(0, row).map(({ cells }) => cells)
    while (end > Math.max(1, last.length - MAX_FOOTER_ROWS) && isFooter(last[end - 1].cells, cellsBefore(end - 1))) end--
    return last[end]?.start ?? bytes.length
  }
}
