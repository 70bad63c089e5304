// Sends files with their length, and parts of them, as RFC 9110 describes in section 14.
import { createHash } from 'node:crypto'
import { pipeline } from 'node:stream/promises'
import { RESPONSE_ALREADY_SENT } from '@hono/node-server/utils/response'
import { InvalidParametersError, MalformedError, toWireError } from '../common/index.ts'
import type { RequestContext } from './http.ts'
import { started, UNBUFFERED } from './streams.ts'

export interface Download {
  name: string
  bytes: number
  /** Changes whenever the content does. It is empty if that is not known, and a client then cannot resume safely. */
  version: string
  /**
   * Yields the content from an offset to its end.
   *
   * @param isPeek - whether the client reads only a piece, as opposed to the whole file or the rest of it
   */
  read(offset: number, isPeek: boolean): AsyncIterable<Uint8Array>
}

/** The bytes from `start` up to, but not including, `end`. */
interface Range {
  start: number
  end: number
  isPeek: boolean
}

/** Sends a user's file with headers that make a browser save it and never display it. */
export async function sendDownload(c: RequestContext, { name, bytes, version, read }: Download): Promise<Response> {
  const etag = version === '' ? undefined : `"${createHash('sha256').update(version).digest('base64url')}"`
  const { range: wanted = '', 'if-range': condition = etag } = c.req.header()
  const range = c.req.method === 'GET' && condition === etag ? parseRange(wanted, bytes) : undefined
  if (range !== undefined && range.start >= bytes) {
    const error = new InvalidParametersError(`${name} has only ${bytes} bytes, so it has no range ${wanted}`)
    return c.json({ error: toWireError(error) }, 416, { 'content-range': `bytes */${bytes}` })
  }
  const { start, end, isPeek } = range ?? { start: 0, end: bytes, isPeek: false }
  // A file without a version may be a log that is still growing.
  const isAll = end === bytes && etag !== undefined
  const content = c.req.method === 'HEAD' ? [] : await started(exactly(read(start, isPeek), end - start, isAll))
  c.env.outgoing.writeHead(range === undefined ? 200 : 206, {
    'content-type': 'application/octet-stream',
    'content-disposition': `attachment; filename="${name.replace(/^.*\//, '').replace(/[^\w.-]/g, '_')}"`,
    'content-security-policy': "default-src 'none'; sandbox",
    'content-length': end - start,
    'accept-ranges': 'bytes',
    ...(etag !== undefined && { etag }),
    ...(range !== undefined && { 'content-range': `bytes ${start}-${end - 1}/${bytes}` }),
    ...UNBUFFERED
  })
  // A failure after the first chunk destroys the connection, so the client gets fewer bytes than the length says.
  await pipeline(content, c.env.outgoing)
  return RESPONSE_ALREADY_SENT
}

/** Returns undefined for a header that a server may ignore: one that is invalid, or that has several ranges. */
function parseRange(header: string, bytes: number): Range | undefined {
  const [, first = '', last = ''] = /^bytes=(\d{0,16})-(\d{0,16})$/i.exec(header) ?? []
  if (first === '') return last === '' ? undefined : { start: Math.max(0, bytes - Number(last)), end: bytes, isPeek: true }
  const start = Number(first)
  if (last === '') return { start, end: bytes, isPeek: false }
  const end = Math.min(bytes, Number(last) + 1)
  return Number(last) < start ? undefined : { start, end, isPeek: start > 0 || end < bytes }
}

/**
 * Yields `length` bytes. A client may disconnect as soon as it has them all, so the last chunk waits until the source has ended, which is
 * when a node counts the file as fetched.
 *
 * @param isAll - whether the source must end after those bytes
 * @throws MalformedError if the source has another length
 */
async function* exactly(source: AsyncIterable<Uint8Array>, length: number, isAll: boolean): AsyncGenerator<Uint8Array> {
  let remaining = length
  let last: Uint8Array | undefined
  for await (const chunk of source) {
    if (chunk.length < remaining) yield chunk
    else last ??= chunk.subarray(0, remaining)
    remaining -= chunk.length
    if (remaining < 0 || (remaining === 0 && !isAll)) break
  }
  if (remaining > 0 || (remaining < 0 && isAll)) throw new MalformedError('the file has changed while it was read; download it again')
  if (last !== undefined) yield last
}
