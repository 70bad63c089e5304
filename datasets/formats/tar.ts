import { MalformedError } from '../../common/index.ts'
import { decodeName } from '../bytes.ts'
import type { Cursor } from './containers/cursor.ts'

const BLOCK = 512
const ZEROS = Buffer.alloc(BLOCK)
const MAX_EXTENSION_BYTES = 2 ** 20

export interface TarMember {
  path: string
  /** `other` stands for links, devices and sparse files. */
  kind: 'file' | 'other'
  /** The position of the member's first header, and the position after its padding. */
  offset: number
  end: number
  size: number
}

/**
 * Yields each member except for folders, with the cursor at its content. It continues after an end marker, so concatenated archives work.
 *
 * @param whole - whether the cursor covers a whole archive, which must then have an end marker
 */
export async function* tarMembers(cursor: Cursor, whole: boolean): AsyncGenerator<TarMember> {
  let offset = cursor.position
  let extended = new Map<string, string>()
  let ended = false
  while (cursor.remaining >= (ended ? BLOCK : 1)) {
    const header = await cursor.take(BLOCK)
    ended = header.equals(ZEROS)
    if (ended) {
      offset = cursor.position
      continue
    }
    if (!hasValidChecksum(header)) throw new MalformedError(`the file has no valid tar header at byte ${cursor.position - BLOCK}`)
    const type = String.fromCharCode(header[156]!)
    const isExtension = 'xXgLK'.includes(type)
    const stated = !isExtension && extended.has('size') ? Number(extended.get('size')) : numberAt(header, 124, 12)
    // Links, devices and folders have no content, whatever size they state.
    const size = '123456'.includes(type) ? 0 : stated
    if (!Number.isSafeInteger(size) || size < 0 || (isExtension && size > MAX_EXTENSION_BYTES)) {
      throw new MalformedError(`the tar header at byte ${cursor.position - BLOCK} has an invalid size`)
    }
    const start = cursor.position
    const padded = Math.ceil(size / BLOCK) * BLOCK
    if (type === 'L') extended.set('path', textAt(await cursor.take(size), 0, size))
    else if (type === 'x' || type === 'X') addPaxRecords(await cursor.take(size), extended)
    else if (!isExtension) {
      const path = extended.get('path') ?? pathOf(header)
      const isFile = '0\x007'.includes(type) && ![...extended.keys()].some(key => key.startsWith('GNU.sparse.'))
      if (type !== '5' && !path.endsWith('/')) yield { path, kind: isFile ? 'file' : 'other', offset, end: start + padded, size }
      extended = new Map()
      offset = start + padded
    }
    cursor.position = start
    cursor.skip(padded)
  }
  if (whole && !ended) throw new MalformedError('the file is truncated: the end marker of the tar archive is missing')
}

export function hasValidChecksum(header: Uint8Array): boolean {
  if (header.length < BLOCK) return false
  let sum = 0
  for (let i = 0; i < BLOCK; i++) sum += i >= 148 && i < 156 ? 0x20 : header[i]!
  return sum === numberAt(Buffer.from(header.subarray(148, 156)), 0, 8)
}

function pathOf(header: Buffer): string {
  // GNU's format keeps other data where ustar has the prefix.
  const prefix = header.toString('latin1', 257, 263) === 'ustar\0' ? textAt(header, 345, 155) : ''
  return (prefix && `${prefix}/`) + textAt(header, 0, 100)
}

function textAt(bytes: Buffer, start: number, length: number): string {
  const zero = bytes.indexOf(0, start)
  return decodeName(bytes.subarray(start, zero < 0 ? start + length : Math.min(zero, start + length)))
}

/** Reads an octal number, or GNU's binary number for large values. It returns NaN if the field is neither. */
function numberAt(header: Buffer, start: number, length: number): number {
  if (header[start] === 0x80) return header.subarray(start + 1, start + length).reduce((value, byte) => value * 256 + byte, 0)
  const digits = /^ *([0-7]*)[ \0]*$/.exec(header.toString('latin1', start, start + length))?.[1]
  return digits === undefined ? Number.NaN : Number.parseInt(`0${digits}`, 8)
}

/** Parses records of the form `LENGTH KEY=VALUE\n`, in which the length counts the whole record. */
function addPaxRecords(bytes: Buffer, records: Map<string, string>): void {
  for (let at = 0; at < bytes.length;) {
    const [space, equals] = [bytes.indexOf(' ', at), bytes.indexOf('=', at)]
    const end = at + Number(bytes.toString('latin1', at, space))
    if (!(space > at && equals > space && end > equals && bytes[end - 1] === 0x0a)) throw new MalformedError('a pax header is damaged')
    records.set(bytes.toString('utf8', space + 1, equals), textAt(bytes, equals + 1, end - equals - 2))
    at = end
  }
}
