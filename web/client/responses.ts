// Reads the body of a response, and notices when that has been cut off or comes from a proxy instead of the node.
import type { IncomingMessage } from 'node:http'
import {
  AbortedError,
  AdmissionError,
  fromWireError,
  GradmeshError,
  MalformedError,
  OutcomeUnknownError,
  parseJson,
  TooLargeError,
  UnreachableError,
  type WireError
} from '../../common/index.ts'
import { END_RECORD, MAX_EVENT_LENGTH, MAX_RESPONSE_BYTES } from '../protocol.ts'

/** What reading a response needs to know about its request. */
export interface Reading {
  /** Names the node in errors. */
  where: string
  signal?: AbortSignal | undefined
  /** The limit on one line of the response, in characters. */
  maxLine?: number | undefined
}

function cutOff(where: string, cause?: unknown): UnreachableError {
  return new UnreachableError(`the node at ${where} went away in the middle of its answer`, { cause })
}

export async function* chunksOf(response: IncomingMessage, { where, signal }: Reading): AsyncGenerator<Buffer> {
  try {
    yield* response as AsyncIterable<Buffer>
  } catch (error) {
    throw signal?.aborted ? new AbortedError('the call was aborted', { cause: error }) : cutOff(where, error)
  }
}

export async function bodyOf(response: IncomingMessage, reading: Reading): Promise<Buffer> {
  const parts: Buffer[] = []
  let size = 0
  for await (const chunk of chunksOf(response, reading)) {
    size += chunk.length
    if (size > MAX_RESPONSE_BYTES)
      throw new TooLargeError(`the answer of the node at ${reading.where} has more than ${MAX_RESPONSE_BYTES} bytes`)
    parts.push(chunk)
  }
  return Buffer.concat(parts)
}

/** Yields the objects of a stream of JSON lines. @throws the error that the stream carries, or UnreachableError if it is cut off */
export async function* recordsOf(response: IncomingMessage, reading: Reading): AsyncGenerator<unknown> {
  const { where, maxLine = MAX_EVENT_LENGTH } = reading
  const decoder = new TextDecoder()
  let rest = ''
  for await (const chunk of chunksOf(response, reading)) {
    const lines = decoder.decode(chunk, { stream: true }).split('\n')
    lines[0] = rest + lines[0]
    rest = lines.pop() as string
    if (rest.length > maxLine) throw new TooLargeError(`an event from the node at ${where} has more than ${maxLine} characters`)
    for (const line of lines.filter(line => line !== '')) {
      const record = parseAnswer(line, where) as { type?: string; error?: WireError }
      if (record.type === 'error' && record.error !== undefined) throw fromWireError(record.error)
      if (record.type === END_RECORD.type) return
      yield record
    }
  }
  throw cutOff(where)
}

export function parseAnswer(text: string, where: string): unknown {
  try {
    return parseJson(text)
  } catch (cause) {
    if (/^\s*</.test(text))
      throw new MalformedError(`the answer of ${where} is not JSON but a web page, such as that of a proxy; check the URL`, { cause })
    throw new MalformedError(`the answer of the node at ${where} is not JSON; use the same version of mesh on both`, { cause })
  }
}

/** Returns the error that an unsuccessful response stands for. @param isChange - whether the request may have changed something */
export function errorOf({ statusCode: status = 0, statusMessage }: IncomingMessage, body: Buffer, where: string, isChange: boolean): Error {
  const wire = wireErrorIn(body)
  if (wire !== undefined) return fromWireError(wire)
  const answer = `a proxy or another server at ${where} answered ${status} ${statusMessage?.slice(0, 60)} instead of the node`
  if (status === 413) return new TooLargeError(`${answer}; raise its limit on request bodies, which is client_max_body_size in nginx`)
  if (status === 401 || status === 403 || status === 407) return new AdmissionError(`${answer}; check the proxy's own access rules`)
  if (status < 500) return new GradmeshError(`${answer}; check the URL`)
  const advice = status === 504 ? 'raise its timeout, which is proxy_read_timeout in nginx' : 'check that the node is running'
  return isChange
    ? new OutcomeUnknownError(`${answer}, which may or may not have carried out the request; ${advice}`)
    : new UnreachableError(`${answer}; ${advice}`)
}

function wireErrorIn(body: Buffer): WireError | undefined {
  try {
    const { error } = parseJson(String(body))
    return typeof error.message === 'string' ? error : undefined
  } catch {
    // A node answers every failure with an error in JSON, so this comes from elsewhere.
    return undefined
  }
}
