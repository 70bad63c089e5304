/** Finds the part of a job's file that a delivery adds to the user's. */
import { isUtf8 } from 'node:buffer'
import { createReadStream } from 'node:fs'
import { buffer } from 'node:stream/consumers'
import type { Receipt } from '../projects/index.ts'
import { readStored, type Stored } from '../snapshots/stored.ts'

/** A line is looked for in this many bytes. */
const MAX_LINE_BYTES = 2 ** 16
/** A table may have this many lines above its header. */
const MAX_TITLE_LINES = 5

/** Returns how far in the job's version an interrupted delivery has got. */
export async function endOfAppended(file: string, stored: Stored, { at, from }: NonNullable<Receipt['appending']>): Promise<number> {
  const [found, wanted] = await Promise.all([buffer(createReadStream(file, { start: at })), buffer(readStored(stored, from))])
  const differs = found.findIndex((byte, i) => byte !== wanted[i])
  // Somebody else's line may begin like the job's next one.
  return from + (differs < 0 ? found.length : found.subarray(0, differs).lastIndexOf('\n') + 1)
}

/** A line that the script is still writing must not be mixed with another job's. A binary file has no lines. */
export async function endOfLastLine(stored: Stored): Promise<number> {
  const start = Math.max(0, stored.entry.bytes - MAX_LINE_BYTES)
  const end = await buffer(readStored(stored, start))
  const last = end.lastIndexOf('\n')
  const lines = end.subarray(start === 0 ? 0 : end.indexOf('\n') + 1, last + 1)
  if (end.includes(0) || !isUtf8(lines)) return stored.entry.bytes
  return last < 0 ? 0 : start + last + 1
}

/** A script that has not found its table begins with the header, which the user's table has already. A line with a number is no header. */
export async function repeatedHeaderBytes(file: string, stored: Stored, at: number): Promise<number> {
  if (!/\.[ct]sv$/i.test(file)) return 0
  const own = await buffer(readStored(stored, at, Math.min(stored.entry.bytes, at + MAX_LINE_BYTES)))
  const bytes = own.indexOf('\n') + 1
  const header = fieldsOf(String(own.subarray(0, bytes)))
  if (header.length === 0 || header.some(field => !Number.isNaN(Number(field)))) return 0
  const lines = String(await buffer(createReadStream(file, { end: MAX_LINE_BYTES }))).split(/\r\n?|\n/, MAX_TITLE_LINES + 1)
  return lines.some(line => fieldsOf(line).join() === header.join()) ? bytes : 0
}

/** A spreadsheet may have saved the user's table with a byte order mark, quotes or another separator. */
function fieldsOf(line: string): string[] {
  return line.split(/[,;\t]/).flatMap(field => field.replaceAll('"', '').trim().toLowerCase() || [])
}
