// What the control socket and the TCP server have in common: the context of a request, bodies and errors.
import { createHash, timingSafeEqual } from 'node:crypto'
import type { RequestListener } from 'node:http'
import { getRequestListener, type HttpBindings } from '@hono/node-server'
import { RESPONSE_ALREADY_SENT } from '@hono/node-server/utils/response'
import { type Context, Hono } from 'hono'
import type { ContentfulStatusCode } from 'hono/utils/http-status'
import {
  ActorError,
  AdmissionError,
  GradmeshError,
  InvalidParametersError,
  NotFoundError,
  OutcomeUnknownError,
  parseJson,
  TooLargeError,
  toWireError,
  UnreachableError,
  type WireError
} from '../common/index.ts'
import type { Caller, NodeService } from '../node/service-types.ts'
import { type ActorGrant, MAX_REQUEST_BYTES } from './protocol.ts'

export interface Env {
  Bindings: HttpBindings
  Variables: {
    /** Aborts when the client disconnects or the server closes. */
    signal: AbortSignal
    /** The node that answers this request. A server of run folders has none. */
    node: NodeService
    /** The limits of the request's token, unless it is the server's own. */
    grant?: ActorGrant
    /** The person behind the request. It is absent for the server's own token, and for the node's user on the control socket. */
    caller?: Caller
    /** What the log of administrative actions should say besides the route. */
    detail?: string
  }
}

export type RequestContext = Context<Env>

/**
 * Creates an app whose requests have a `signal` and whose errors are sent as JSON.
 *
 * @param closing - aborts when the server closes
 */
export function createApp(closing: AbortSignal): Hono<Env> {
  const app = new Hono<Env>()
  app.use(async (c, next) => {
    const gone = new AbortController()
    c.env.outgoing.once('close', () => gone.abort())
    c.set('signal', AbortSignal.any([gone.signal, closing]))
    await next()
  })
  app.onError((thrown, c) => {
    const { outgoing } = c.env
    if (outgoing.headersSent || outgoing.destroyed) {
      outgoing.destroy()
      return RESPONSE_ALREADY_SENT
    }
    const error = closing.aborted ? errorAtClose(c.req.method, thrown) : thrown
    const wire = errorForClient(c, error)
    // The errors of an actor's own code are the user's text and are not changed.
    if (error instanceof GradmeshError && !(error instanceof ActorError))
      wire.message = c.var.node?.withHostNames?.(wire.message) ?? wire.message
    const isForbidden = error instanceof AdmissionError && c.var.caller?.token !== undefined
    return c.json({ error: wire }, isForbidden ? 403 : statusOf(error))
  })
  return app
}

/** An actor token may be public, so its holder does not get the fields of an exception, which can hold a query or a path. */
export function errorForClient(c: RequestContext, error: unknown): WireError {
  const { details, ...wire } = toWireError(error)
  if (c.var.grant === undefined) return { ...wire, details }
  return { ...wire, details: details?.fields && { fields: details.fields } }
}

export function statusOf(error: unknown): ContentfulStatusCode {
  if (!(error instanceof GradmeshError)) return 500
  if (error instanceof NotFoundError) return 404
  if (error instanceof TooLargeError) return 413
  if (error instanceof UnreachableError || error.overloaded) return 503
  return error.exitCode === 2 ? 400 : 500
}

/** Returns the function with which a server passes its requests to an app. */
export function listenerOf(app: Hono<Env>): RequestListener {
  // By default the adapter replaces the global Request and Response, which a library must not do to its host program.
  return getRequestListener(app.fetch, { overrideGlobalObjects: false, hostname: 'node' })
}

/** Returns the token of the request's `Authorization` header, whose scheme is case-insensitive (RFC 9110, section 11.1). */
export function bearerToken(c: RequestContext): string | undefined {
  return /^bearer +(.+)$/i.exec(c.req.header('authorization') ?? '')?.[1]
}

/** Returns the method by which a request is permitted. HEAD is GET without the content (RFC 9110, section 9.3.2). */
export function methodOf(c: RequestContext): string {
  return c.req.method === 'HEAD' ? 'GET' : c.req.method
}

/** Compares two secrets in constant time. */
export function isSecret(given: string | undefined, secret: string): boolean {
  const hash = (text: string) => createHash('sha256').update(text).digest()
  return timingSafeEqual(hash(given ?? ''), hash(secret))
}

/** Reads the request body as a JSON object. @throws TooLargeError, InvalidParametersError */
export async function jsonBody<T extends object = Record<string, unknown>>(c: RequestContext, limit = MAX_REQUEST_BYTES): Promise<T> {
  const content = await rawBody(c, limit)
  try {
    const value = parseJson(content.toString('utf8'))
    if (typeof value === 'object' && value !== null) return value
  } catch {
    // Invalid JSON gets the same error as any other value that is not an object.
  }
  throw new InvalidParametersError('the request body is not a JSON object')
}

/** @throws TooLargeError */
export async function rawBody(c: RequestContext, limit: number): Promise<Buffer> {
  const chunks: Buffer[] = []
  for await (const chunk of bodyChunks(c, limit)) chunks.push(chunk)
  return Buffer.concat(chunks)
}

/** Yields the request body. @throws TooLargeError */
export async function* bodyChunks({ env: { incoming } }: RequestContext, limit: number): AsyncGenerator<Buffer> {
  const check = (bytes: number) => {
    if (bytes > limit) throw new TooLargeError(`the request body exceeds the limit of ${limit} bytes`)
  }
  check(Number(incoming.headers['content-length'] ?? 0))
  let size = 0
  // The connection stays open after an error, so that the client receives the message.
  for await (const chunk of incoming.iterator({ destroyOnReturn: false })) {
    size += chunk.length
    check(size)
    yield chunk
  }
}

/** Sends the result of an operation as JSON, or `{}` if it has none. */
export async function sendResult(c: RequestContext, result: unknown): Promise<Response> {
  const text = JSON.stringify((await result) ?? {})
  return c.body(text, 200, { 'content-type': 'application/json', 'content-length': String(Buffer.byteLength(text)) })
}

/** An UnreachableError promises that nothing was executed, which is not known of a change that was in progress. */
function errorAtClose(method: string, thrown: unknown): GradmeshError {
  if (method !== 'POST' || thrown instanceof UnreachableError) return closingError()
  return new OutcomeUnknownError('the node is closing, and may or may not have carried out the request')
}

/** Returns the error for a call that was aborted because the node is shutting down. */
export function closingError(): UnreachableError {
  return new UnreachableError('the node is closing; its jobs continue on the other nodes, or when it restarts')
}
