// Converts the cells of a worksheet to CSV.
import type { ByteSource } from '../byte-source.ts'
import type { Member } from '../compression/zip.ts'
import { check } from '../damage.ts'
import { readXml, streamXml, type XmlHandlers } from './xml.ts'

/** Excel's own limits. */
const MAX_ROWS = 2 ** 20
const MAX_COLUMNS = 2 ** 14
const DAY_MS = 86_400_000

export type StyleKind = 'number' | 'date' | 'time'

/** A sheet of a workbook. It is plain data, because it is part of an index. */
export interface Sheet {
  cells: Member
  /** The texts that cells refer to by number. */
  strings: Member | undefined
  /** The number of columns up to the last one that has a value. */
  width: number
  styles: StyleKind[]
  countsFrom1904: boolean
  merges: Merge[]
  /** The columns in which the stored results of formulas are placeholders. */
  uncomputedColumns: number[]
}

/** Merged cells that span several rows. Only the top one stores the value. */
interface Merge {
  column: number
  top: number
  bottom: number
}

/** What a pass over the cells of a sheet finds. */
export interface SheetContents {
  width: number
  /** The number of rows with values. */
  rows: number
  /** Whether it has only text, in one column. */
  isProse: boolean
  /** The number of formulas without a result. */
  uncomputed: number
  /** The number of formulas in each column in which all their results are 0. */
  zeroFormulas: Map<number, number>
  merges: Merge[]
}

interface Cell {
  /** The row counts from 1, and the column from 0. */
  row: number
  column: number
  type: string | undefined
  style: number
  text: string
  hasFormula: boolean
  /** Whether the cell has a formula whose result was never stored, as in the files that openpyxl writes. */
  isUncomputed: boolean
}

/** Collects the text of values and of rich text, without the readings that Japanese text carries. */
class TextCollector {
  #text = ''
  #isInText = false
  #isInReading = false

  track(element: string, isOpen: boolean): void {
    if (element === 'rPh') this.#isInReading = isOpen
    else if (element === 't' || element === 'v') this.#isInText = isOpen && !this.#isInReading
  }

  add(text: string): void {
    if (this.#isInText) this.#text += text
  }

  take(): string {
    const text = this.#text.replace(/_x([\dA-F]{4})_/g, (_, code) => String.fromCharCode(Number.parseInt(code, 16)))
    this.#text = ''
    return text
  }
}

function cellHandlers(visit: (cell: Cell) => void): XmlHandlers {
  const collector = new TextCollector()
  let [row, column, style, hasFormula] = [0, -1, 0, false]
  let type: string | undefined
  return {
    open(element, attribute) {
      if (element === 'row') {
        const next = Number(attribute('r') ?? row + 1)
        check(Number.isInteger(next) && next > row && next <= MAX_ROWS, `the row after row ${row} has a wrong number`)
        ;[row, column] = [next, -1]
      } else if (element === 'c') {
        const letters = attribute('r')?.replace(/\d+$/, '')
        const next = letters ? columnOf(letters) : column + 1
        check(row > 0 && next > column && next < MAX_COLUMNS, `a cell of row ${row} has a wrong address`)
        ;[column, type, style, hasFormula] = [next, attribute('t'), Number(attribute('s') ?? 0), false]
      } else if (element === 'f') hasFormula = true
      else collector.track(element, true)
    },
    text: text => collector.add(text),
    close(element) {
      if (element !== 'c') return collector.track(element, false)
      const text = collector.take()
      visit({ row, column, type, style, text, hasFormula, isUncomputed: hasFormula && text === '' && type !== 'str' })
    }
  }
}

function columnOf(letters: string): number {
  return [...letters].reduce((sum, letter) => 26 * sum + Number.parseInt(letter, 36) - 9, 0) - 1
}

/** The width comes from the cells, because the size that a sheet states is often wrong. */
export async function measureSheet(source: ByteSource, cells: Member): Promise<SheetContents> {
  const found: SheetContents = { width: 0, rows: 0, isProse: true, uncomputed: 0, zeroFormulas: new Map(), merges: [] }
  const computedColumns = new Set<number>()
  let lastRow = 0
  const handlers = cellHandlers(({ row, column, type = 'n', text, hasFormula, isUncomputed }) => {
    if (isUncomputed) found.uncomputed++
    if (text === '') return
    if (hasFormula && text === '0') found.zeroFormulas.set(column, (found.zeroFormulas.get(column) ?? 0) + 1)
    else if (hasFormula) computedColumns.add(column)
    found.isProse &&= type !== 'n' && (found.width === 0 || found.width === column + 1)
    found.width = Math.max(found.width, column + 1)
    if (row > lastRow) found.rows++
    lastRow = row
  })
  const open: XmlHandlers['open'] = (element, attribute) => {
    if (element !== 'mergeCell') return handlers.open(element, attribute)
    const [, letters, top, bottom] = /^([A-Z]{1,3})(\d+):[A-Z]{1,3}(\d+)$/.exec(attribute('ref') ?? '') ?? []
    if (Number(bottom) > Number(top)) found.merges.push({ column: columnOf(letters), top: Number(top), bottom: Number(bottom) })
  }
  await readXml(source, cells, { ...handlers, open })
  for (const column of computedColumns) found.zeroFormulas.delete(column)
  return found
}

async function readStrings(source: ByteSource, member: Member | undefined): Promise<string[]> {
  const strings: string[] = []
  const collector = new TextCollector()
  await readXml(source, member, {
    open: element => collector.track(element, true),
    text: text => collector.add(text),
    close: element => (element === 'si' ? void strings.push(collector.take()) : collector.track(element, false))
  })
  return strings
}

/**
 * Yields a sheet as UTF-8 with commas, in which each row keeps its number. Dates and times are written as in ISO 8601. A merged cell has its
 * value in each of its rows that has other values.
 */
export async function* sheetText(source: ByteSource, sheet: Sheet): AsyncGenerator<Buffer> {
  const strings = await readStrings(source, sheet.strings)
  const bottoms = new Map(sheet.merges.map(({ column, top, bottom }) => [top * MAX_COLUMNS + column, bottom]))
  const uncomputed = new Set(sheet.uncomputedColumns)
  const merged = new Map<number, { text: string; bottom: number }>()
  let [output, lastRow] = ['', 0]
  let texts: string[] = []
  const endRow = () => (lastRow === 0 ? '' : `${texts.join()}\n`)
  const visit = (cell: Cell) => {
    const { row, column } = cell
    if (cell.text === '' || (cell.hasFormula && uncomputed.has(column))) return
    if (row > lastRow) {
      output += endRow() + '\n'.repeat(row - lastRow - 1)
      lastRow = row
      texts = new Array(sheet.width)
      for (const [position, { text, bottom }] of merged) if (row <= bottom) texts[position] = text
    }
    texts[column] = formatCell(cell, sheet, strings)
    const bottom = bottoms.get(row * MAX_COLUMNS + column)
    if (bottom !== undefined) merged.set(column, { text: texts[column], bottom })
  }
  for await (const _ of streamXml(source, sheet.cells, cellHandlers(visit))) {
    if (output !== '') yield Buffer.from(output)
    output = ''
  }
  yield Buffer.from(output + endRow())
}

function formatCell({ row, type = 'n', style, text }: Cell, { styles, countsFrom1904 }: Sheet, strings: string[]): string {
  if (type === 'b') return text === '0' ? 'FALSE' : 'TRUE'
  if (type !== 'n') {
    const value = type === 's' ? strings[Number(text)] : text
    check(value !== undefined, `a cell of row ${row} refers to a text that does not exist`)
    return `"${value.replaceAll('"', '""')}"`
  }
  const number = Number(text)
  check(!Number.isNaN(number), `a cell of row ${row} is not a number`)
  const kind = styles[style] ?? 'number'
  // Excel counts a 29 February 1900, which did not exist.
  const epoch = countsFrom1904 ? Date.UTC(1904, 0, 1) : Date.UTC(1899, 11, number < 60 ? 31 : 30)
  const moment: string | null = kind === 'number' ? null : new Date(epoch + Math.round(number * DAY_MS)).toJSON()
  if (moment === null) return String(number)
  const [date, time] = moment.replace(/(\.000)?Z$/, '').split('T')
  return kind === 'time' && number < 1 ? time : time === '00:00:00' ? date : `${date}T${time}`
}
