// The routes with which applications call actors. They are the only ones that a token from `mesh token` may use.
import { Hono, type MiddlewareHandler } from 'hono'
import { address, checkTrace, decodeValue, encodeValue } from '../../actors/client.ts'
import type { Emitted, Handle } from '../../actors/index.ts'
import { AdmissionError, InvalidParametersError, OverloadedError, parseJson, toWireError } from '../../common/index.ts'
import { stateFromJson, stateToJson } from '../actor-state-json.ts'
import { refusalOf } from '../actor-tokens.ts'
import { checkResultSize } from '../call-result.ts'
import { closingError, type Env, type RequestContext, rawBody } from '../http.ts'
import { CBOR, EVENT_STREAM, JSON_LINES, MAX_CALL_BYTES } from '../protocol.ts'
import { RateLimiter } from '../rate-limiter.ts'
import { sendEventStream, sendLines, started } from '../streams.ts'

const BYTES = 'application/octet-stream'
/** A body of such a type is passed as bytes. */
const FILE_TYPES = /^(application\/octet-stream|(image|audio|video)\/)/i
const MAX_DEADLINE_MS = 86_400_000
/** The longest delay that a timer supports. */
const MAX_TIMER_MS = 2 ** 31 - 1

/** Returns the routes that call actors and stream their events. */
export function callRoutes(): Hono<Env> {
  const limits = enforceGrant(new RateLimiter())
  return new Hono<Env>()
    .post('/actors/:name/:key/:method', limits, c => call(c, publicName(c.req.param('method'))))
    .get('/actors/:name/:key/events/:event', limits, async c => {
      const events = await handleOf(c).subscribe(publicName(c.req.param('event')), { signal: c.var.signal })
      const items = lines(c, events.withTrace())
      return await (wantsEventStream(c) ? sendEventStream(c, items) : sendLines(c, items))
    })
}

function enforceGrant(limiter: RateLimiter): MiddlewareHandler<Env> {
  return async (c, next) => {
    const { grant } = c.var
    if (grant === undefined) return await next()
    const refusal = refusalOf(grant, address(c.req.param('name') ?? '', c.req.param('key') ?? ''), c.req.param())
    if (refusal !== undefined) return c.json({ error: toWireError(refusal) }, 403)
    const admitted = limiter.admit(grant)
    if (typeof admitted !== 'function') {
      c.header('retry-after', String(Math.ceil(admitted.retryAfterMs / 1000)))
      return c.json({ error: toWireError(new OverloadedError(`${admitted.reason}; try again later`)) }, 429)
    }
    // A stream must not outlive the token.
    const expired = new AbortController()
    const remainingMs = grant.expires - Date.now()
    const timer = remainingMs > MAX_TIMER_MS ? undefined : setTimeout(() => expired.abort(), remainingMs)
    c.set('signal', AbortSignal.any([c.var.signal, expired.signal]))
    try {
      return await next()
    } finally {
      clearTimeout(timer)
      admitted()
    }
  }
}

async function call(c: RequestContext, method: string): Promise<Response> {
  const handle = handleOf(c)
  const { traceparent = '', tracestate = '' } = c.req.header()
  const options = {
    signal: c.var.signal,
    deadline: deadlineOf(c.req.query('deadline')),
    trace: checkTrace(traceparent, tracestate)
  }
  const argument = await argumentOf(c)
  const accept = c.req.header('accept') ?? ''
  if (accept.includes(JSON_LINES) || wantsEventStream(c)) {
    const values = await started<unknown>(handle.stream(method as never, argument as never, options as never))
    const items = async function* (): AsyncGenerator<Emitted> {
      for await (const value of values) yield { value }
    }
    return await (wantsEventStream(c) ? sendEventStream : sendLines)(c, lines(c, items()))
  }
  const idempotent = c.req.query('idempotent') === 'true'
  const value: unknown = await handle.call(method as never, argument as never, { ...options, idempotent } as never)
  checkResultSize(value)
  if (accept.includes(CBOR)) return c.body(encodeValue(value, 'result'), 200, { 'content-type': CBOR })
  if (accept.includes(BYTES) && value instanceof Uint8Array) return c.body(new Uint8Array(value), 200, { 'content-type': BYTES })
  return c.json(jsonOf({ value }))
}

function handleOf(c: RequestContext): Handle<any> {
  return c.var.node.actors.at({ name: c.req.param('name') ?? '' }, c.req.param('key') ?? '')
}

function publicName(name: string): string {
  if (name.startsWith('$')) throw new InvalidParametersError(`cannot use ${name.slice(0, 80)}: names that begin with $ are reserved`)
  return name
}

function deadlineOf(text: string | undefined): number | undefined {
  if (text === undefined) return undefined
  if (/^\d+$/.test(text) && Number(text) >= 1 && Number(text) <= MAX_DEADLINE_MS) return Number(text)
  throw new InvalidParametersError(`the deadline must be 1 to ${MAX_DEADLINE_MS} milliseconds, not '${text.slice(0, 80)}'`)
}

/** Any content type other than CBOR and those of files is read as JSON, because `curl -d` labels its body as a form. */
export async function argumentOf(c: RequestContext, limit = MAX_CALL_BYTES): Promise<unknown> {
  const body = await rawBody(c, c.var.grant?.maxBody ?? limit)
  if (body.length === 0) return undefined
  if (c.req.header('content-type')?.startsWith(CBOR)) return decodeValue(body, 'request body')
  if (FILE_TYPES.test(c.req.header('content-type') ?? '')) return new Uint8Array(body)
  try {
    return stateFromJson(parseJson(new TextDecoder('utf-8', { fatal: true }).decode(body)))
  } catch (error) {
    if (error instanceof InvalidParametersError) throw error
    const reason = (error as Error).message.slice(0, 200).replaceAll(/\s+/g, ' ')
    throw new InvalidParametersError(`the request body is not JSON in UTF-8 (${reason}); write a string in double quotes`)
  }
}

function jsonOf({ value, trace }: Emitted): object {
  return { value: value === undefined ? undefined : stateToJson(value), trace }
}

function wantsEventStream(c: RequestContext): boolean {
  return c.req.header('accept')?.includes(EVENT_STREAM) === true
}

async function* lines(c: RequestContext, items: AsyncIterable<Emitted>): AsyncGenerator<object> {
  try {
    for await (const item of items) yield jsonOf(item)
  } catch (error) {
    if (!c.var.signal.aborted) throw error
  }
  if (!c.var.signal.aborted) return
  // The client must not mistake the end of this node or of its token for the end of the stream. A timer may fire slightly early.
  const hasExpired = c.var.grant !== undefined && c.var.grant.expires <= Date.now() + 1000
  yield { type: 'error', error: toWireError(hasExpired ? new AdmissionError('the token has expired; create a new one') : closingError()) }
}
