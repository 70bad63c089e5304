// Cuts text files into small pieces that can be decoded and tokenized on their own. An index of the pieces gives random access to the
// tokens, so they never have to be in memory together.
import { isAscii, isUtf8 } from 'node:buffer'
import { InvalidParametersError, MalformedError } from '../../../common/index.ts'
import type { FileEntry } from '../../storage/types.ts'
import type { IndexContext } from '../types.ts'

const READ_BYTES = 2 ** 20
/** A piece is cut at an arbitrary place if no word or line ends within this many characters. */
export const MAX_PIECE_CHARACTERS = 2 ** 16
/** Tokens do not span a single space between two words, or the start of a line that follows a line with text. */
const BOUNDARY = /(?<=[\p{L}\p{N}])(?= \p{L})|(?<=\S\r?\n)(?=[\p{L}\p{N}])/u
const MARKS: [hex: string, encoding: string][] = [
  ['efbbbf', 'utf-8'],
  ['fffe', 'utf-16le'],
  ['feff', 'utf-16be']
]
/** The first bytes of gzip, Zstandard, bzip2, xz and ZIP files, and of UTF-32. */
const NOT_TEXT = /^(1f8b08|28b52ffd|425a68..314159|fd377a58|504b0304|fffe0000|0000feff)/

/** How a piece follows the text before it: not at all, after a word, after a line, or at an arbitrary place. */
export const Joint = { none: 0, word: 1, line: 2, arbitrary: 3 } as const

export interface Piece {
  text: string
  /** The piece's position and size in its file, in bytes. */
  offset: number
  size: number
  joint: number
}

export interface TextEncoding {
  name: string
  /** The size of the byte order mark. */
  start: number
  /** Why the encoding was assumed, if it is a guess. */
  guess?: string
}

/** Finds a file's encoding from its byte order mark, the given name, or its content. */
export async function detectEncoding(file: FileEntry, given: string | undefined, context: IndexContext): Promise<TextEncoding> {
  const head = Buffer.from(await context.storage.read(file, 0, Math.min(file.size, 64), { signal: context.signal })).toString('hex')
  if (NOT_TEXT.test(head)) throw new MalformedError(`${file.displayName}: is compressed or saved as UTF-32; store it as plain UTF-8`)
  if (/^(gb|big5|euc|shift|iso-2022)/.test(given ?? '')) {
    throw new InvalidParametersError(`text in ${given} cannot be read in ranges; convert it with: iconv -f ${given} -t utf-8`)
  }
  const [mark = '', declared = given] = MARKS.find(([hex]) => head.startsWith(hex)) ?? []
  const start = mark.length / 2
  if (declared !== undefined && declared !== 'utf-8') return { name: declared, start }
  const wide = /^((?!00)..00){8}/.test(head) ? 'utf-16le' : /^(00(?!00)..){8}/.test(head) ? 'utf-16be' : undefined
  if (declared === undefined && wide !== undefined) return { name: wide, start, guess: 'every other byte is zero' }
  const invalid = await findInvalidUtf8(file, context)
  if (invalid === undefined) return { name: 'utf-8', start }
  const where = `byte ${invalid.offset} in line ${invalid.line} is not UTF-8`
  if (invalid.binary) throw new MalformedError(`${file.displayName}: is not a text file; for token ids, write tokens:PATH`)
  if (declared === undefined && !invalid.mixed) return { name: 'windows-1252', start, guess: where }
  throw new MalformedError(`${file.displayName}: ${where}; repair it, or name the encoding with --data-option encoding=NAME`)
}

/** Returns the first invalid byte. `mixed` says that the file also has valid multi-byte characters, so it is probably damaged UTF-8. */
async function findInvalidUtf8(file: FileEntry, { storage, signal }: IndexContext) {
  let [line, ascii] = [1, true]
  const countLines = (bytes: Buffer) => {
    for (let at = bytes.indexOf(10); at >= 0; at = bytes.indexOf(10, at + 1)) line++
  }
  for (let offset = 0; offset < file.size;) {
    const read = await storage.read(file, offset, Math.min(READ_BYTES, file.size - offset), { signal })
    let end = read.length
    // The last character may be incomplete, so it is left for the next read.
    if (offset + end < file.size) for (end--; end > read.length - 4 && read[end]! >> 6 === 2;) end--
    const bytes = Buffer.from(read.buffer, read.byteOffset, end)
    if (!isUtf8(bytes)) {
      const text = bytes.toString()
      const repaired = Buffer.from(text)
      let at = bytes.findIndex((byte, i) => byte !== repaired[i])
      if (at < 0) at = bytes.length
      while (repaired[at]! >> 6 === 2) at--
      countLines(bytes.subarray(0, at))
      const [valid, invalid] = [text.match(/[^\p{ASCII}\ufffd]/gu)?.length ?? 0, text.match(/\ufffd/g)!.length]
      return { offset: offset + at, line, mixed: !ascii || valid >= invalid, binary: bytes.includes(0) }
    }
    countLines(bytes)
    ascii &&= isAscii(bytes)
    offset += end
  }
  return undefined
}

/**
 * Yields the pieces of a file, about a megabyte of them at a time.
 *
 * @param size - the least number of characters in a piece
 * @param atWords - whether pieces must end where no token can span the cut
 */
export async function* readPieces(
  file: FileEntry,
  { name, start }: TextEncoding,
  size: number,
  atWords: boolean,
  { storage, signal }: IndexContext
): AsyncGenerator<Piece[]> {
  const decoder = new TextDecoder(name, { fatal: true, ignoreBOM: true })
  const bytesOf = (text: string) => (name === 'utf-8' ? Buffer.byteLength(text) : text.length * (name.startsWith('utf-16') ? 2 : 1))
  let [text, offset, joint]: [string, number, number] = ['', start, Joint.none]
  for (let read = start; read < file.size;) {
    const bytes = await storage.read(file, read, Math.min(READ_BYTES, file.size - read), { signal })
    read += bytes.length
    const more = read < file.size
    try {
      text += decoder.decode(bytes, { stream: more })
    } catch (cause) {
      throw new MalformedError(`${file.displayName}: is not valid ${name} before byte ${read}; save it as UTF-8`, { cause })
    }
    const pieces: Piece[] = []
    let at = 0
    while (text.length - at > (more ? size + MAX_PIECE_CHARACTERS + 2 : 0)) {
      const [end, next] = findCut(text, at + size, atWords)
      const piece = text.slice(at, end)
      pieces.push({ text: piece, offset, size: bytesOf(piece), joint })
      offset += pieces.at(-1)!.size
      at = end
      joint = next
    }
    text = text.slice(at)
    yield pieces
  }
}

/** Returns the first place at or after `from` where the text can be cut, and the kind of joint there. */
function findCut(text: string, from: number, atWords: boolean): [number, number] {
  if (atWords) {
    const rest = text.slice(from, from + MAX_PIECE_CHARACTERS)
    const found = rest.search(BOUNDARY)
    if (found >= 0) return [from + found, rest[found] === ' ' ? Joint.word : Joint.line]
    if (rest.length < MAX_PIECE_CHARACTERS) return [text.length, Joint.none]
    from += MAX_PIECE_CHARACTERS
  }
  const splitsPair = (text.codePointAt(from - 1) ?? 0) > 0xffff
  return [Math.min(text.length, splitsPair ? from + 1 : from), Joint.arbitrary]
}
