/** Reads the score of a script that reports none: a value that it prints, or a key of a file that it writes. */
import { readFileSync, statSync } from 'node:fs'
import { extname, join, matchesGlob, normalize } from 'node:path'
import { stripVTControlCharacters } from 'node:util'
import { decodeText, parseJson } from '../../common/index.ts'

const NUMBER = String.raw`[-+]?(?:(?:\d{1,3}(?:,\d{3})+(?![\d])|\d+)(?:\.\d*)?|\.\d+)(?:[eE][-+]?\d+)?|[-+]?(?:nan|NaN|inf|Infinity)\b`
/** What may stand between a name and its value, as in `loss 0.3`, `loss=tensor(0.3)` and `{'loss': '0.3'}`. */
const VALUE = String.raw`["']?(?:[ \t]*[:=][ \t]*|[ \t]+)(?:[A-Za-z][\w.]*\(\[?|["'])?(${NUMBER})`
/** `loss` is not the end of `val_loss` or `val/loss`. */
const START = String.raw`(?<![\w/.@-])`
const ANY_VALUE = new RegExp(String.raw`${START}([A-Za-z][\w/.@-]{0,63})${VALUE}`, 'g')
const MAX_FILE_BYTES = 2 ** 26

/** Splits a metric such as `out/results.json:val.loss`. It returns undefined for the name of a printed value. */
export function parseFileMetric(metric: string): { file: string; key: string } | undefined {
  const [, file, key] = /^(.+?\.(?:json|jsonl|csv)):(.+)$/.exec(metric) ?? []
  return file === undefined ? undefined : { file: normalize(file), key: key! }
}

/** Returns a function that finds the last value which a line gives for a name. */
export function printedValueOf(name: string): (line: string) => number | undefined {
  const pattern = new RegExp(`${START}${RegExp.escape(name)}${VALUE}`, 'g')
  return line => {
    const last = [...stripVTControlCharacters(line).matchAll(pattern)].at(-1)
    return last && numberOf(last[1]!.replaceAll(',', ''))
  }
}

/** Returns the words of a line that a number follows. */
export function printedNamesIn(line: string): string[] {
  return Array.from(stripVTControlCharacters(line).matchAll(ANY_VALUE), ([, name]) => name!)
}

/**
 * Returns the value of a key in the newest of the script's files that match. In a table or in JSON lines, the last row that has it counts.
 *
 * @param written - the paths in `folder` that the script has written. Any other file is not its result.
 */
export function fileValueOf({ file, key }: { file: string; key: string }, folder: string, written: readonly string[]): number | undefined {
  const [newest] = written
    .filter(path => path === file || matchesGlob(path, file))
    .map(path => ({ path: join(folder, path), status: statSync(join(folder, path), { throwIfNoEntry: false }) }))
    .filter(({ status }) => status?.isFile() && status.size <= MAX_FILE_BYTES)
    .sort((a, b) => b.status!.mtimeMs - a.status!.mtimeMs)
  if (newest === undefined) return undefined
  const text = decodeText(readFileSync(newest.path))
  // Some programs write JSON lines to a file such as `metrics.json`.
  return valueAt(extname(file) === '.csv' ? rowsOfTable(text) : (jsonOf(text) ?? text.split('\n').map(jsonOf)), key)
}

/** Follows a key such as `val.loss`, whose dots may also be part of a name. A list stands for its last item that has the key. */
function valueAt(data: unknown, key: string): number | undefined {
  if (Array.isArray(data)) return data.map(item => valueAt(item, key)).findLast(value => value !== undefined)
  if (key === '') return typeof data === 'number' ? data : typeof data === 'string' ? numberOf(data.trim()) : undefined
  if (typeof data !== 'object' || data === null) return undefined
  const entries = Object.entries(data).filter(([name]) => `${key}.`.startsWith(`${name}.`))
  return entries.map(([name, inner]) => valueAt(inner, key.slice(name.length + 1))).find(value => value !== undefined)
}

function numberOf(text: string): number | undefined {
  if (/^[-+]?nan$/i.test(text)) return Number.NaN
  const value = Number(text.replace(/inf$/, 'Infinity'))
  return text === '' || Number.isNaN(value) ? undefined : value
}

function jsonOf(text: string): unknown {
  try {
    // Python writes these three words without quotes.
    return parseJson(text.replace(/"(?:[^"\\]|\\.)*"|(NaN|-?Infinity)/g, (whole, word) => (word === undefined ? whole : `"${word}"`)))
  } catch {
    // The caller reports that the key is missing.
    return undefined
  }
}

function rowsOfTable(text: string): Record<string, string | undefined>[] {
  const lines: string[][] = [[]]
  // A cell in quotes may have commas and line breaks.
  for (const [, quoted, bare, end] of `${text}\n`.matchAll(/(?:"([^"]*(?:""[^"]*)*)"|([^,\r\n]*))(,|\r\n?|\n)/g)) {
    lines.at(-1)!.push(quoted ?? bare!.trim())
    if (end !== ',') lines.push([])
  }
  const [head, ...rows] = lines
  return rows.map(row => Object.fromEntries(head!.map((name, i) => [name, row[i]])))
}
