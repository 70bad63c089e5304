// Gives the text formats the bytes of a file, also if it is compressed, saved as UTF-16, or has to be rewritten first.
import { isUtf8 } from 'node:buffer'
import { type FileHandle, mkdtemp, open, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import { TextDecoder } from 'node:util'
import pLimit from 'p-limit'
import { InvalidParametersError, MalformedError, TooLargeError } from '../../../common/index.ts'
import { asBuffer } from '../../bytes.ts'
import type { UriOptions } from '../../options.ts'
import type { FileEntry, Storage } from '../../storage/types.ts'
import { type ByteSource, sourceChunks, storedSource } from '../byte-source.ts'
import { type Compression, compressionOf, decompress } from '../compression/streams.ts'
import { type Member, memberChunks } from '../compression/zip.ts'
import { damageError } from '../damage.ts'
import { type Orient, toJsonLines } from '../json/orients.ts'
import { type Sheet, sheetText } from '../xlsx/sheet.ts'
import type { TextEntry } from './text-files.ts'

const READ_BYTES = 2 ** 22
/** The limit on the text of all converted files of a split, because each reader keeps it in a temporary file. */
export const MAX_CONVERTED_BYTES = 2 ** 33
export const MAX_ROW_BYTES = 2 ** 24
/** The limit on a file that must be in memory as a whole to be rewritten. */
const MAX_WHOLE_BYTES = 2 ** 29
/** A scan sees at least this much of the start of a file in its first piece, and of the end in its last piece. */
const MARGIN_BYTES = 2 ** 18

/** How a file's bytes become the text that offsets refer to. That text is UTF-8 or Windows-1252. */
export interface TextForm {
  compression?: Compression
  /** The member that holds the text, if the file is a ZIP archive. */
  member?: Member
  /** The sheet that is converted to CSV, if the file is a workbook. */
  sheet?: Sheet
  /** The encoding that is converted to UTF-8. */
  encoding?: string
  /** The layout of pandas that is converted to JSON Lines. */
  orient?: Orient
}

export function isConverted(form: TextForm): boolean {
  return Object.values(form).some(step => step !== undefined)
}

/** Reads the `encoding` option. */
export function encodingOption(options: UriOptions): string | undefined {
  const label = options.text('encoding')
  try {
    return label && new TextDecoder(label.replace(/^latin[-_]/i, 'latin').replace(/^utf-8-sig$/i, 'utf-8')).encoding
  } catch (cause) {
    throw new InvalidParametersError(`unknown encoding '${label}'; use a name such as utf-8, windows-1250 or shift_jis`, { cause })
  }
}

const OTHER_FORMATS: [RegExp, string][] = [
  [/^d0cf11e0/, 'a spreadsheet, not text; save it as CSV or .xlsx'],
  [/^504b0304/, 'a ZIP archive, not text; unpack it'],
  [/^4152524f5731/, 'in the Arrow format; rename it to end in .arrow'],
  [/^5041523115/, 'in the Parquet format; rename it to end in .parquet'],
  [new RegExp(`^${Buffer.from('version https://git-lfs').toString('hex')}`), "a Git LFS pointer; run 'git lfs pull'"]
]

/** Hive separates columns with the byte 1, and the items of lists and maps with 2 and 3. */
const isHiveDelimiter = (byte: number) => byte >= 1 && byte <= 3

/** Detects compression and UTF-16 from the first bytes. @throws MalformedError if the file is empty or is not text */
export async function detectForm(storage: Storage, file: TextEntry, encoding?: string, signal?: AbortSignal): Promise<TextForm> {
  let head: Uint8Array = await storage.read(file, 0, Math.min(file.size, 1024), { signal })
  const packing: TextForm = file.inside ? { member: file.inside.member } : { compression: compressionOf(head) }
  if (isConverted(packing)) head = (await Readable.from(textChunks(storage, file, packing, signal)).find(() => true)) ?? []
  const refuse = (problem: string) => new MalformedError(`${file.displayName}: the file is ${problem}`)
  if (head.length === 0) throw refuse('empty')
  const start = Buffer.from(head.subarray(0, 1024))
  const hex = start.toString('hex')
  for (const [signature, problem] of OTHER_FORMATS) if (signature.test(hex)) throw refuse(problem)
  if (/^(fffe0000|0000feff)/.test(hex)) throw refuse('saved as UTF-32; save it as UTF-8')
  if (/^(fffe|(..00){2})/.test(hex) && !hex.startsWith('0000')) return { ...packing, encoding: 'utf-16le' }
  if (/^(feff|(00..){2})/.test(hex) && !hex.startsWith('0000')) return { ...packing, encoding: 'utf-16be' }
  if (start.filter(byte => byte < 9 && !isHiveDelimiter(byte)).length * 50 > Math.max(100, start.length) && !encoding?.startsWith('utf-16'))
    throw refuse('binary, not text')
  return { ...packing, encoding: encoding === 'utf-8' ? undefined : encoding }
}

async function* textChunks(storage: Storage, file: FileEntry, form: TextForm, signal: AbortSignal | undefined): AsyncGenerator<Uint8Array> {
  const { orient, encoding } = form
  if (orient !== undefined) {
    const whole = await wholeText(storage, file, { ...form, orient: undefined }, () => true, signal)
    try {
      return yield* toJsonLines(whole!, orient)
    } catch (error) {
      throw damageError(error, file.displayName, 'JSON')
    }
  }
  const decoder = encoding === undefined ? undefined : new TextDecoder(encoding)
  let size = 0
  for await (const chunk of unpack(storedSource(storage, file, signal), form)) {
    size += chunk.length
    if (isConverted(form) && size > MAX_CONVERTED_BYTES) throw tooMuchToConvert(file.displayName)
    yield decoder ? Buffer.from(decoder.decode(chunk, { stream: true })) : chunk
  }
}

function unpack(source: ByteSource, { compression, member, sheet }: TextForm): AsyncIterable<Uint8Array> {
  if (sheet) return sheetText(source, sheet)
  if (member) return memberChunks(source, member)
  // The stream reads one chunk ahead, so that the next request overlaps the work on this chunk.
  return compression ? decompress(source, compression) : Readable.from(sourceChunks(source), { highWaterMark: 1 })
}

/** Returns all text of a file, or undefined as soon as `isWanted` rejects its start. */
export async function wholeText(
  storage: Storage,
  file: FileEntry,
  form: TextForm,
  isWanted: (start: Buffer) => boolean,
  signal?: AbortSignal
): Promise<Buffer | undefined> {
  const chunks: Uint8Array[] = []
  let [size, nextCheck] = [0, 4096]
  for await (const chunk of textChunks(storage, file, form, signal)) {
    chunks.push(chunk)
    size += chunk.length
    if (size > MAX_WHOLE_BYTES) {
      const advice = "write it with orient='records', lines=True or as Parquet"
      throw new TooLargeError(`${file.displayName} is one JSON value of more than ${MAX_WHOLE_BYTES / 2 ** 20} MiB; ${advice}`)
    }
    if (size < nextCheck || nextCheck > 2 * MAX_ROW_BYTES) continue
    if (!isWanted(Buffer.concat(chunks))) return undefined
    nextCheck = 2 * size
  }
  const whole = Buffer.concat(chunks)
  return isWanted(whole) ? whole : undefined
}

export function tooMuchToConvert(name: string): TooLargeError {
  return new TooLargeError(
    `${name} holds more than ${MAX_CONVERTED_BYTES / 2 ** 30} GiB of compressed or re-encoded text, which cannot be read in ranges; ` +
      'store it as uncompressed UTF-8 or as Parquet'
  )
}

/** A part of a file's text. */
export interface Piece {
  bytes: Buffer
  /** The position of `bytes` in the text. */
  offset: number
  /** The scan must take only the rows that end within this many bytes. The rest is offered again. */
  limit: number
  isLast: boolean
}

/**
 * Passes the text of a file to `scan` piece by piece, without a byte order mark.
 *
 * @param scan - returns the number of bytes that it has consumed
 */
export async function scanText(storage: Storage, file: FileEntry, form: TextForm, scan: (piece: Piece) => number, signal?: AbortSignal) {
  let pending: Uint8Array[] = []
  let [size, offset, fresh] = [0, 0, 0]
  const flush = (isLast: boolean) => {
    let bytes = Buffer.concat(pending)
    while (offset <= 3 && bytes[0] === 0xef && bytes[1] === 0xbb && bytes[2] === 0xbf) [bytes, offset] = [bytes.subarray(3), offset + 3]
    const consumed = scan({ bytes, offset, limit: isLast ? bytes.length : bytes.length - MARGIN_BYTES, isLast })
    pending = [bytes.subarray(consumed)]
    ;[size, offset, fresh] = [bytes.length - consumed, offset + consumed, 0]
  }
  for await (const chunk of textChunks(storage, file, form, signal)) {
    if (fresh >= READ_BYTES) flush(false)
    if (size - fresh > MAX_ROW_BYTES + MARGIN_BYTES) {
      const cause = `the row at byte ${offset} is longer than ${MAX_ROW_BYTES / 2 ** 20} MiB`
      throw new MalformedError(`${file.displayName}: ${cause}; look for a quote or bracket there that is never closed`)
    }
    pending.push(chunk)
    size += chunk.length
    fresh += chunk.length
  }
  flush(true)
}

const windows1252 = new TextDecoder('windows-1252')

/** Decodes a cell or a line as UTF-8 if it is valid as such, and as Windows-1252, which includes Latin-1, otherwise. */
export function decodeText(bytes: Buffer, start: number, end: number): string {
  const text = bytes.toString('utf8', start, end)
  if (!text.includes('\ufffd')) return text
  const part = bytes.subarray(start, end)
  // Without `stream`, some versions of Node.js decode Windows-1252 as Latin-1.
  return isUtf8(part) ? text : windows1252.decode(part, { stream: true })
}

/** Reads ranges of text. A file that needs converting is converted once, into a temporary file that has no name and so is never left behind. */
export class TextRanges {
  readonly #storage: Storage
  /** The position of each converted text in the temporary file. Each text has its own form, also among the members of one archive. */
  readonly #starts = new Map<TextForm, number>()
  #temporary: FileHandle | undefined
  #size = 0
  readonly #queue = pLimit(1)

  constructor(storage: Storage) {
    this.#storage = storage
  }

  async read(file: FileEntry, form: TextForm, start: number, end: number, signal?: AbortSignal): Promise<Buffer> {
    if (!isConverted(form)) return asBuffer(await this.#storage.read(file, start, end - start, { signal }))
    const read = async () => {
      this.#temporary ??= await openUnnamedFile()
      const position = this.#starts.get(form) ?? (await this.#convert(file, form, this.#temporary, signal))
      const { buffer, bytesRead } = await this.#temporary.read(Buffer.alloc(end - start), 0, end - start, position + start)
      return buffer.subarray(0, bytesRead)
    }
    return this.#queue(read)
  }

  async #convert(file: FileEntry, form: TextForm, temporary: FileHandle, signal: AbortSignal | undefined): Promise<number> {
    const start = this.#size
    for await (const chunk of textChunks(this.#storage, file, form, signal)) {
      await temporary.appendFile(chunk)
      this.#size += chunk.length
    }
    this.#starts.set(form, start)
    return start
  }

  async close(): Promise<void> {
    // This waits for the reads in progress.
    await this.#queue(() => {})
    await this.#temporary?.close()
  }
}

async function openUnnamedFile(): Promise<FileHandle> {
  const folder = await mkdtemp(join(tmpdir(), 'gradmesh-'))
  try {
    return await open(join(folder, 'text'), 'a+')
  } finally {
    await rm(folder, { recursive: true })
  }
}
