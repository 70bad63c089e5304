import { appendFileSync, renameSync, statSync } from 'node:fs'
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { z } from 'zod'
import type { AuditEntry } from '../../jobs/index.ts'

const FORMAT_VERSION = 1
/** A full file replaces the previous one. */
const MAX_FILE_BYTES = 8 * 2 ** 20
/** The texts of an entry are cut to this length, so that the most entries that can be asked for fit into one message. */
const MAX_TEXT_LENGTH = 250

export const auditEntrySchema = z.object({
  time: z.number().nonnegative().max(8e15),
  user: z.string(),
  token: z.string().optional(),
  action: z.string(),
  detail: z.string().optional(),
  status: z.number(),
  host: z.string()
})
const lineSchema = auditEntrySchema.extend({ format: z.literal(FORMAT_VERSION) })

/** The administrative actions that one node has carried out, as JSON lines in its state folder. */
export class AuditLog {
  readonly #current: string
  readonly #previous: string

  constructor(folder: string) {
    this.#current = join(folder, 'audit.jsonl')
    this.#previous = join(folder, 'audit.1.jsonl')
  }

  add({ action, detail, ...rest }: AuditEntry): void {
    const entry = { format: FORMAT_VERSION, ...rest, action: action.slice(0, MAX_TEXT_LENGTH), detail: detail?.slice(0, MAX_TEXT_LENGTH) }
    if ((statSync(this.#current, { throwIfNoEntry: false })?.size ?? 0) >= MAX_FILE_BYTES) renameSync(this.#current, this.#previous)
    appendFileSync(this.#current, `${JSON.stringify(entry)}\n`, { mode: 0o600 })
  }

  /** Returns the latest entries, oldest first, and the number of lines among them that are damaged or of a newer release. */
  async latest(limit: number): Promise<{ entries: AuditEntry[]; skipped: number }> {
    const current = await linesOf(this.#current)
    const lines = (current.length >= limit ? current : [...(await linesOf(this.#previous)), ...current]).slice(-limit)
    const entries = lines.flatMap(line => parse(line) ?? [])
    return { entries, skipped: lines.length - entries.length }
  }
}

async function linesOf(path: string): Promise<string[]> {
  try {
    return (await readFile(path, 'utf8')).split('\n').filter(line => line !== '')
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code === 'ENOENT') return []
    throw error
  }
}

function parse(line: string): AuditEntry | undefined {
  try {
    const { format: _, ...entry } = lineSchema.parse(JSON.parse(line))
    return entry
  } catch {
    // The caller counts the lines that cannot be read.
    return undefined
  }
}
