// Rewrites the layouts of pandas' `to_json` in which one JSON value holds the whole table as JSON Lines. Values are copied as text, because
// parsing would put the rows into the order of their numeric keys.
import { check } from '../damage.ts'

const [QUOTE, COMMA, COLON, BACKSLASH] = [34, 44, 58, 92]
const [OPEN_LIST, CLOSE_LIST, OPEN_OBJECT, CLOSE_OBJECT] = [91, 93, 123, 125]
const BATCH_CHARACTERS = 2 ** 20
/** A smaller object of objects whose keys are all words is more likely one nested record than a table. */
const MIN_NAMED_ROWS = 5

/** The values of pandas' `orient` argument, apart from `records`, which needs no rewriting. */
export const ORIENTS = ['columns', 'index', 'split', 'table', 'values'] as const
export type Orient = (typeof ORIENTS)[number]

/** A member of an object or an item of a list. */
interface Item {
  /** The key as it is written, with its quotes. For an item of a list, it is the position in quotes. */
  key: string
  start: number
  end: number
}

/** Yields the items of the object or list that starts at `open`, and returns the position after it, or −1 if it does not end. */
function* itemsOf(bytes: Buffer, open: number): Generator<Item, number> {
  let [depth, count, start] = [0, 0, open + 1]
  let key: string | undefined
  for (let i = start; i < bytes.length; i++) {
    const byte = bytes[i]
    const closes = byte === CLOSE_LIST || byte === CLOSE_OBJECT
    if (byte === QUOTE) for (i++; i < bytes.length && bytes[i] !== QUOTE; i++) i += Number(bytes[i] === BACKSLASH)
    else if (byte === OPEN_LIST || byte === OPEN_OBJECT) depth++
    else if (depth > 0) depth -= Number(closes)
    else if (byte === COLON) [key, start] = [bytes.toString('latin1', start, i).trim(), i + 1]
    else if (byte === COMMA || closes) {
      start = skipSpace(bytes, start)
      if (start < i) yield { key: key ?? `"${count++}"`, start, end: i }
      if (closes) return i + 1
      ;[key, start] = [undefined, i + 1]
    }
  }
  return -1
}

function skipSpace(bytes: Buffer, start: number): number {
  let i = start === 0 && bytes[0] === 0xef ? 3 : start
  while (bytes[i] <= 32) i++
  return i
}

/** Returns the items of the value that a file starts with, and where that value ends. */
function topLevel(bytes: Buffer): { items: Item[]; end: number } {
  const items: Item[] = []
  const iterator = itemsOf(bytes, skipSpace(bytes, 0))
  for (let next = iterator.next(); ; next = iterator.next()) {
    if (next.done) return { items, end: next.value }
    items.push(next.value)
  }
}

/** Returns whether a file that starts with these bytes could be one table. If so, {@link detectOrient} needs all of it. */
export function mayHaveOrient(head: Buffer): boolean {
  const start = head.toString('utf8', 0, 4096)
  if (!/^\s*(\[\s*\[|\{\s*"((columns|index|data)"\s*:\s*\[|(\\.|[^"\\])*"\s*:\s*\{))/.test(start)) return false
  const { end } = topLevel(head)
  return end < 0 || skipSpace(head, end) === head.length
}

/** Returns the layout of a whole file, and whether its keys leave no doubt about it. It returns undefined if the file holds records. */
export function detectOrient(bytes: Buffer): { orient: Orient; isCertain: boolean } | undefined {
  const { items, end } = topLevel(bytes)
  if (end < 0 || skipSpace(bytes, end) < bytes.length || items.length === 0) return undefined
  if (bytes[skipSpace(bytes, 0)] === OPEN_LIST) return { orient: 'values', isCertain: true }
  const keys = items.map(item => item.key)
  const names = keys.length <= 3 ? keys.toSorted().join() : ''
  if (/^"columns","data"(,"index")?$/.test(names)) return { orient: 'split', isCertain: true }
  if (names === '"data","schema"') return { orient: 'table', isCertain: true }
  if (items.some(item => bytes[item.start] !== OPEN_OBJECT)) return undefined
  const [inner, lastInner] = [items[0], items[items.length - 1]].map(item => Array.from(itemsOf(bytes, item.start), ({ key }) => key))
  if (inner.join() !== lastInner.join()) return undefined
  // A row index consists of numbers or dates, and the names of columns seldom do.
  const [hasRowsOutside, hasRowsInside] = [keys, inner].map(list => list.every(key => /^"-?\d[\d.:TZ-]*"$/.test(key)))
  if (hasRowsOutside !== hasRowsInside) return { orient: hasRowsInside ? 'columns' : 'index', isCertain: true }
  return hasRowsInside || Math.max(keys.length, inner.length) >= MIN_NAMED_ROWS ? { orient: 'columns', isCertain: false } : undefined
}

/** Yields the rows of a whole file as lines, without the row index. It throws a plain error if the file has another layout. */
export function* toJsonLines(bytes: Buffer, orient: Orient): Generator<Buffer> {
  let text = ''
  for (const row of rowsOf(bytes, orient)) {
    text += `${row.replace(/[\r\n]/g, ' ')}\n`
    if (text.length < BATCH_CHARACTERS) continue
    yield Buffer.from(text, 'latin1')
    text = ''
  }
  yield Buffer.from(text, 'latin1')
}

function* rowsOf(bytes: Buffer, orient: Orient): Generator<string> {
  const { items, end } = topLevel(bytes)
  const expected = `it does not have the layout orient=${orient}`
  check(end >= 0 && skipSpace(bytes, end) === bytes.length, expected)
  const textOf = ({ start, end }: Item) => bytes.toString('latin1', start, end)
  const inside = (item: Item | undefined) => {
    check(item && (bytes[item.start] === OPEN_OBJECT || bytes[item.start] === OPEN_LIST), expected)
    return itemsOf(bytes, item.start)
  }
  const part = (name: string) => items.find(item => item.key === `"${name}"`)
  const toRecord = (cells: Item[]) => `{${cells.map(cell => `${cell.key}:${textOf(cell)}`).join()}}`

  if (orient === 'index') for (const row of items) yield textOf(row)
  else if (orient === 'values')
    for (const row of items) yield toRecord([...inside(row)].map((cell, i) => ({ ...cell, key: `"column${i + 1}"` })))
  else if (orient === 'split') {
    const keys = Array.from(inside(part('columns')), name => textOf(name).trim()).map(name =>
      name[0] === '"' ? name : JSON.stringify(name)
    )
    check(new Set(keys).size === keys.length, 'two columns have the same name')
    for (const row of inside(part('data'))) {
      const cells = [...inside(row)]
      check(cells.length === keys.length, `a row has ${cells.length} values instead of ${keys.length}`)
      yield toRecord(cells.map((cell, i) => ({ ...cell, key: keys[i] })))
    }
  } else if (orient === 'table') {
    const primaryKey = [...inside(part('schema'))].find(item => item.key === '"primaryKey"')
    // pandas gives these names to an index that has none.
    const index = Array.from(primaryKey ? inside(primaryKey) : [], name => textOf(name).trim()).filter(key =>
      /^"(index|level_\d+)"$/.test(key)
    )
    for (const row of inside(part('data'))) yield toRecord([...inside(row)].filter(cell => !index.includes(cell.key)))
  } else {
    const columns = items.map(inside)
    while (columns.length > 0) {
      const cells = columns.map(column => column.next()).flatMap(next => (next.done ? [] : next.value))
      if (cells.length === 0) return
      check(cells.length === columns.length && cells.every(cell => cell.key === cells[0].key), 'its columns have different rows')
      yield toRecord(cells.map((cell, i) => ({ ...cell, key: items[i].key })))
    }
  }
}
