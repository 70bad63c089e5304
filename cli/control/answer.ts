import type { IncomingMessage, ServerResponse } from 'node:http'
import { pipeline } from 'node:stream/promises'
import { InvalidParametersError, TooLargeError, toWireError, UnreachableError } from '../../common/index.ts'
import { MAX_REQUEST_BYTES } from './protocol.ts'

/** Handles one kind of request. Unless it has written the response itself, its result is sent as JSON, or `{}` if it has none. */
export type Route = (args: {
  request: IncomingMessage
  response: ServerResponse
  url: URL
  /** The path segments that the first and second `*` in the route's pattern stand for. */
  id: string
  item: string
  signal: AbortSignal
}) => Promise<unknown>

/** Reads the request body as a JSON object. @throws TooLargeError, InvalidParametersError */
export async function body<T extends object = Record<string, unknown>>(request: IncomingMessage, limit = MAX_REQUEST_BYTES): Promise<T> {
  const content = await rawBody(request, limit)
  try {
    const value = JSON.parse(content.toString('utf8'))
    if (typeof value === 'object' && value !== null) return value
  } catch {
    // Invalid JSON gets the same error as any other value that is not an object.
  }
  throw new InvalidParametersError('the request body is not a JSON object')
}

/** @throws TooLargeError */
export async function rawBody(request: IncomingMessage, limit: number): Promise<Buffer> {
  const chunks: Buffer[] = []
  let size = 0
  for await (const chunk of request) {
    size += chunk.length
    if (size > limit) throw new TooLargeError(`the request body exceeds the limit of ${limit} bytes`)
    chunks.push(chunk)
  }
  return Buffer.concat(chunks)
}

/** Streams items as JSON lines. If `items` throws, the error is sent as the last line. */
export async function jsonLines(response: ServerResponse, items: AsyncIterable<unknown>, signal: AbortSignal): Promise<void> {
  const lines = async function* (): AsyncGenerator<string> {
    try {
      for await (const item of items) yield `${JSON.stringify(item)}\n`
    } catch (error) {
      yield `${JSON.stringify({ type: 'error', error: toWireError(signal.aborted ? closingError() : error) })}\n`
    }
  }
  response.writeHead(200, { 'content-type': 'application/x-ndjson' }).flushHeaders()
  await pipeline(lines(), response)
}

/** Returns the error for a call that was aborted because the node is shutting down. */
export function closingError(): UnreachableError {
  return new UnreachableError('the node is closing; its jobs continue on the other nodes, or when it restarts')
}
