import type { IncomingMessage, ServerResponse } from 'node:http'
import { pipeline } from 'node:stream/promises'
import { InvalidParametersError, TooLargeError, toWireError, UnreachableError } from '../../common/index.ts'
import { MAX_REQUEST_BYTES } from './protocol.ts'

/** Handles one kind of request. */
export type Route = (args: {
  request: IncomingMessage
  response: ServerResponse
  url: URL
  /** The segments of the path after the API version. */
  parts: string[]
  signal: AbortSignal
}) => Promise<void>

/** Reads the request body as a JSON object. @throws TooLargeError, InvalidParametersError */
export async function body(request: IncomingMessage, limit = MAX_REQUEST_BYTES): Promise<object> {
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

export function json(response: ServerResponse, value: unknown): void {
  response.writeHead(200, { 'content-type': 'application/json' }).end(JSON.stringify(value))
}

/** Streams items as JSON lines. If `items` throws, the error is passed through `mapError` and sent as the last line. */
export async function jsonLines(
  response: ServerResponse,
  items: AsyncIterable<unknown>,
  mapError: (error: unknown) => unknown
): Promise<void> {
  const lines = async function* (): AsyncGenerator<string> {
    try {
      for await (const item of items) yield `${JSON.stringify(item)}\n`
    } catch (error) {
      yield `${JSON.stringify({ type: 'error', error: toWireError(mapError(error)) })}\n`
    }
  }
  response.writeHead(200, { 'content-type': 'application/x-ndjson' }).flushHeaders()
  await pipeline(lines(), response)
}

/** Returns the error for a call that was aborted because the node is shutting down. */
export function closingError(): UnreachableError {
  return new UnreachableError('the node is closing; its jobs continue on the other nodes, or when it restarts')
}
