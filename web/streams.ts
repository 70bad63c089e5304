// Sends responses of unknown length. A proxy that speaks HTTP/1.0 to this server cannot tell a cut connection from the end of such a
// response, so each one says in its content that it has ended.
import { pipeline } from 'node:stream/promises'
import { RESPONSE_ALREADY_SENT } from '@hono/node-server/utils/response'
import { closingError, errorForClient, type RequestContext } from './http.ts'
import { END_RECORD, END_RECORD_HEADER, EVENT_STREAM, JSON_LINES } from './protocol.ts'

/** Proxies close a connection that stays silent. nginx does so after a minute. */
const KEEP_ALIVE_INTERVAL_MS = 15_000

/** Without this header, nginx holds a response back until its buffer is full. */
export const UNBUFFERED = { 'x-accel-buffering': 'no' }

/**
 * Streams items as JSON lines. If `items` throws, the error is sent as the last item. The end record, and the empty lines that keep the
 * connection open, go only to a client that asks for them, so that any other can take every line for an item.
 */
export function sendLines(c: RequestContext, items: AsyncIterable<unknown>): Promise<Response> {
  const isAsked = c.req.header(END_RECORD_HEADER) === 'true'
  const lines = async function* (): AsyncGenerator<string> {
    try {
      for await (const item of items) yield `${JSON.stringify(item)}\n`
      // Some sources end without an error when they are aborted.
      if (isAsked && c.var.signal.aborted) throw closingError()
    } catch (error) {
      yield `${JSON.stringify({ type: 'error', error: errorForClient(c, c.var.signal.aborted ? closingError() : error) })}\n`
    }
    if (isAsked) yield `${JSON.stringify(END_RECORD)}\n`
  }
  const headers = { 'content-type': JSON_LINES, ...(isAsked && { [END_RECORD_HEADER]: 'true' }) }
  return sendText(c, headers, items, lines(), isAsked ? '\n' : undefined)
}

/** Streams items as server-sent events, each with one line of JSON. A failure is sent as an event of the type `error`. */
export function sendEventStream(c: RequestContext, items: AsyncIterable<object>): Promise<Response> {
  const errorEvent = (error: unknown) => `event: error\ndata: ${JSON.stringify({ error })}\n\n`
  const events = async function* (): AsyncGenerator<string> {
    try {
      for await (const item of items) yield 'error' in item ? errorEvent(item.error) : `data: ${JSON.stringify(item)}\n\n`
      // A browser would otherwise take the end for a lost connection, and connect again.
      if (!c.var.signal.aborted) yield 'event: end\ndata: {}\n\n'
    } catch (error) {
      yield errorEvent(errorForClient(c, c.var.signal.aborted ? closingError() : error))
    }
  }
  return sendText(c, { 'content-type': EVENT_STREAM }, items, events(), ':\n\n')
}

/**
 * @param source - what `text` is made from; a HEAD request releases it unread
 * @param keepAlive - text that means nothing to the reader
 */
async function sendText(
  c: RequestContext,
  headers: Record<string, string>,
  source: AsyncIterable<unknown>,
  text: AsyncIterable<string>,
  keepAlive: string | undefined
): Promise<Response> {
  const { outgoing } = c.env
  outgoing.writeHead(200, { ...headers, ...UNBUFFERED }).flushHeaders()
  if (c.req.method === 'HEAD') {
    outgoing.end()
    await source[Symbol.asyncIterator]().return?.()
    return RESPONSE_ALREADY_SENT
  }
  const write = () => keepAlive === undefined || outgoing.writableNeedDrain || outgoing.writableEnded || outgoing.write(keepAlive)
  const timer = setInterval(write, KEEP_ALIVE_INTERVAL_MS)
  await pipeline(text, outgoing).finally(() => clearInterval(timer))
  return RESPONSE_ALREADY_SENT
}

/** Waits for the first item and returns all items, so that an early failure can still get an error status. */
export async function started<T>(items: AsyncIterable<T>): Promise<AsyncIterable<T>> {
  const iterator = items[Symbol.asyncIterator]()
  const unread = [await iterator.next()]
  // This is not a generator, because one that has not begun would not pass `return()` on.
  const rest: AsyncIterator<T> = {
    next: async () => unread.pop() ?? (await iterator.next()),
    return: async () => (await iterator.return?.()) ?? { done: true, value: undefined }
  }
  return { [Symbol.asyncIterator]: () => rest }
}
