// Finds the rows and cells of delimited text without decoding them. Indexing and reading share it, so they always agree on the rows.
import { decodeText } from '../tables/text-source.ts'

const [LF, CR, SPACE, QUOTE, BACKSLASH] = [10, 13, 32, 34, 92]
export const MAX_COLUMNS = 2 ** 17
const POWERS_OF_TEN = Array.from({ length: 23 }, (_, exponent) => Number(`1e${exponent}`))

export interface Dialect {
  /** One ASCII character. A space stands for any run of spaces. */
  delimiter: string
  /** A quote inside quotes is written as `""`, or as `\"` like Spark does. With `none`, a quote is a character like any other. */
  quote: Quoting
}

export const QUOTINGS = ['double', 'backslash', 'none'] as const
export type Quoting = (typeof QUOTINGS)[number]

/** Follows RFC 4180, and like spreadsheets also accepts any line ending and quotes in the middle of an unquoted cell. */
export class Tokenizer {
  /** The start of the next row. */
  position = 0
  /** The start of the current row. */
  rowStart = 0
  /** The number of cells in the current row. */
  count = 0
  /** The number of quoted cells in the current row that have text after their closing quote. */
  strayQuotes = 0
  /** Whether the current row has a quote that is never closed, or is closed only in the middle of a cell on a later line. */
  isUnclosed = false
  /** Whether the current row has a line break inside quotes. */
  spansLines = false
  /** The number of cells in the current row that start with a quote. */
  quotedCells = 0
  readonly #bytes: Buffer
  readonly #dialect: Dialect
  readonly #delimiter: number
  /** The byte that opens a quoted cell, or −1. */
  readonly #quote: number
  /** The start and end of each cell, with its quotes. */
  #bounds = new Int32Array(64)

  constructor(bytes: Buffer, dialect: Dialect) {
    this.#bytes = bytes
    this.#dialect = dialect
    this.#delimiter = dialect.delimiter.charCodeAt(0)
    this.#quote = dialect.quote === 'none' ? -1 : QUOTE
  }

  /** Moves to the next row, and returns false if there is none. */
  next(): boolean {
    const bytes = this.#bytes
    const delimiter = this.#delimiter
    const length = bytes.length
    let i = this.position
    if (i >= length) return false
    this.rowStart = i
    this.strayQuotes = 0
    this.isUnclosed = false
    this.spansLines = false
    this.quotedCells = 0
    let count = 0
    for (;;) {
      while (i < length && bytes[i] === SPACE) i++
      const start = i
      if (i < length && bytes[i] === this.#quote) i = this.#skipQuoted(i)
      let byte = LF
      for (; i < length; i++) {
        byte = bytes[i]
        if (byte === delimiter || (byte <= CR && (byte === LF || byte === CR))) break
      }
      if (2 * count === this.#bounds.length && count <= MAX_COLUMNS) this.#bounds = Int32Array.from([...this.#bounds, ...this.#bounds])
      this.#bounds[2 * count] = start
      this.#bounds[2 * count + 1] = i
      count++
      if (i >= length || byte !== delimiter) break
      i++
    }
    // Python's csv module ends rows with CR CR LF on Windows unless the file is opened with newline=''.
    if (bytes[i] === CR) i += bytes[i + 1] === LF ? 1 : bytes[i + 1] === CR && bytes[i + 2] === LF ? 2 : 0
    this.position = Math.min(length, i + 1)
    this.count = Math.min(count, MAX_COLUMNS + 1)
    return true
  }

  /** Returns the position after the quote that closes the one at `open`, or −1. */
  #closingQuote(open: number): number {
    const bytes = this.#bytes
    const backslash = this.#dialect.quote === 'backslash'
    for (let i = open + 1; i < bytes.length; i++) {
      if (backslash && bytes[i] === BACKSLASH) i++
      else if (bytes[i] === QUOTE && bytes[++i] !== QUOTE) return i
      else if (bytes[i] === LF || bytes[i] === CR) this.spansLines = true
    }
    return -1
  }

  #skipQuoted(open: number): number {
    const bytes = this.#bytes
    const end = this.#closingQuote(open)
    this.quotedCells++
    if (end < 0) {
      this.isUnclosed = true
      return bytes.length
    }
    let after = end
    while (bytes[after] === SPACE && this.#delimiter !== SPACE) after++
    if (after < bytes.length && bytes[after] !== this.#delimiter && bytes[after] !== LF && bytes[after] !== CR) {
      this.strayQuotes++
      this.isUnclosed ||= bytes.subarray(open, end).some(byte => byte === LF || byte === CR)
    }
    return end
  }

  /** Returns a cell's text without quotes and surrounding spaces. */
  cell(column: number): string {
    if (column >= this.count) return ''
    const [start, end] = [this.#bounds[2 * column], this.#bounds[2 * column + 1]]
    const text = decodeText(this.#bytes, start, end).trim()
    if (this.#bytes[start] !== this.#quote || text.length < 2 || !text.endsWith('"')) return text
    const inner = text.slice(1, -1).replace(/\r\n?/g, '\n')
    return (this.#dialect.quote === 'backslash' ? inner.replace(/\\(["\\])/g, '$1') : inner.replaceAll('""', '"')).trim()
  }

  cells(): string[] {
    return Array.from({ length: this.count }, (_, column) => this.cell(column))
  }

  isEmpty(column: number): boolean {
    const start = this.#bounds[2 * column]
    if (column >= this.count || start === this.#bounds[2 * column + 1]) return true
    const first = this.#bytes[start]
    return (first <= QUOTE || first > 127) && this.cell(column) === ''
  }

  /** Returns whether all cells from `column` on are empty. */
  isEmptyFrom(column: number): boolean {
    for (let i = column; i < this.count; i++) if (!this.isEmpty(i)) return false
    return true
  }

  /** Parses a cell such as `-12.5` quickly and exactly. It returns NaN for any other form, which then needs the general parser. */
  simpleNumber(column: number, decimalMark: number): number {
    const bytes = this.#bytes
    const end = this.#bounds[2 * column + 1]
    let i = this.#bounds[2 * column]
    const isNegative = bytes[i] === 45
    if (isNegative) i++
    const first = i
    let digits = 0
    let mark = -1
    for (; i < end; i++) {
      const digit = bytes[i] - 48
      if (digit >= 0 && digit <= 9) digits = digits * 10 + digit
      else if (bytes[i] === decimalMark && mark < 0) mark = i
      else return Number.NaN
    }
    const decimals = mark < 0 ? 0 : end - mark - 1
    if (end - first <= (mark < 0 ? 0 : 1)) return Number.NaN
    // The division is correctly rounded only if both of its operands are exact.
    if (digits > Number.MAX_SAFE_INTEGER || decimals > 22) {
      return decimalMark === 46 ? Number(bytes.toString('latin1', this.#bounds[2 * column], end)) : Number.NaN
    }
    return (isNegative ? -digits : digits) / POWERS_OF_TEN[decimals]
  }
}
