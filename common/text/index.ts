/**
 * @packageDocumentation
 *
 * Formats numbers, durations and tables for people, in the terminal and in reports.
 *
 * @example
 * import { bytes, table } from './common/text/index.ts'
 * console.log(table(['FILE', 'SIZE'], [['model.onnx', bytes(1_700_000)]]).join('\n'))
 */
import { stripVTControlCharacters } from 'node:util'

export { type CsvValue, formatCsv } from './csv.ts'
export { table, width, wrap } from './table.ts'

/** Formats a size, such as `1.2 MB`, in powers of 1000. */
export function bytes(n: number): string {
  const units = ['B', 'kB', 'MB', 'GB', 'TB', 'PB']
  let unit = 0
  while (n >= 999.5 && unit < units.length - 1) {
    n /= 1000
    unit++
  }
  return `${unit === 0 || n >= 99.5 ? Math.round(n) : n.toFixed(1)} ${units[unit]}`
}

/** Formats a duration, such as `2 h 05 min`, `3 min 20 s` or `12 s`. */
export function time(ms: number): string {
  const seconds = Math.max(0, Math.round(ms / 1000))
  if (seconds < 60) return `${seconds} s`
  const minutes = Math.floor(seconds / 60)
  if (minutes < 60) return `${minutes} min ${String(seconds % 60).padStart(2, '0')} s`
  const hours = Math.floor(minutes / 60)
  if (hours < 48) return `${hours} h ${String(minutes % 60).padStart(2, '0')} min`
  return `${Math.floor(hours / 24)} d ${hours % 24} h`
}

/** Formats a short duration with three significant digits, such as `0.215 ms` or `1,250 ms`. */
export function milliseconds(ms: number): string {
  return `${ms >= 1000 ? count(ms) : Number(ms.toPrecision(3))} ms`
}

/** Formats a rate that is given in Mbit/s, such as `94.2 Mbit/s` or `9.4 Gbit/s`. */
export function bitRate(mbps: number): string {
  return mbps >= 999.5 ? `${Number((mbps / 1000).toPrecision(3))} Gbit/s` : `${Number(mbps.toPrecision(3))} Mbit/s`
}

/** Formats a number with its noun, such as `1 node` or `3 nodes`. */
export function counted(n: number, noun: string, plural = `${noun}s`): string {
  return `${n} ${n === 1 ? noun : plural}`
}

/** Formats a count, such as `12,345`, independently of the locale. */
export function count(n: number): string {
  return Math.round(n)
    .toString()
    .replace(/\B(?=(\d{3})+$)/g, ',')
}

/** Formats a rate like a count. One below 10 gets two significant digits, so that a slow job does not look as if it had stalled. */
export function perSecond(rate: number): string {
  return rate > 0 && rate < 10 ? rate.toPrecision(2) : count(rate)
}

/** Formats a number with four significant digits, or in exponential notation if it is very small or large. */
export function significant(x: number): string {
  if (!Number.isFinite(x)) return String(x)
  const magnitude = Math.abs(x)
  if (magnitude !== 0 && (magnitude < 1e-3 || magnitude >= 1e5)) return x.toExponential(2)
  return x.toPrecision(4)
}

/** Formats a fraction in [0, 1] as a percentage, such as `97.31 %`. */
export function percent(share: number, digits = 2): string {
  return `${(share * 100).toFixed(digits)} %`
}

/** Abbreviates a peer id to its end, because all ids begin alike. */
export function shortPeerId(peer: string): string {
  return peer.length <= 12 ? peer : `…${peer.slice(-8)}`
}

/** Removes control characters, so that text from a peer cannot control the terminal. */
export function plain(text: string): string {
  return stripVTControlCharacters(text).replace(/\p{Cc}/gu, ' ')
}

// biome-ignore lint/suspicious/noControlCharactersInRegex: a colour code begins with one
const COLOUR_CODE = /(\x1b\[[\d;:]*m)/

/** Like {@link plain}, but keeps tabs and colour codes. The colours end with the text. */
export function withColours(text: string): string {
  const parts = text.split(COLOUR_CODE).map((part, i) => (i % 2 === 1 ? part : part.split('\t').map(plain).join('\t')))
  return parts.join('') + (parts.length > 1 ? '\x1b[0m' : '')
}

/** Like {@link cut}, for text whose colour codes take no room. */
export function cutColoured(text: string, columns: number): string {
  const parts = text.split(COLOUR_CODE)
  const shown = cut(parts.filter((_, i) => i % 2 === 0).join(''), columns)
  let at = 0
  const visible = (part: string): string => {
    at += part.length
    return shown.slice(at - part.length, at)
  }
  return parts.map((part, i) => (i % 2 === 1 ? part : visible(part))).join('')
}

/** Truncates `text` to `columns` characters, ending in an ellipsis. The text must not contain colour codes. */
export function cut(text: string, columns: number): string {
  return text.length <= columns ? text : `${text.slice(0, Math.max(0, columns - 1))}…`
}

/** Quotes a word for the shell if necessary. */
export function quote(path: string): string {
  return /^[\w@%+=:,./-]+$/.test(path) ? path : `'${path.replaceAll("'", "'\\''")}'`
}
