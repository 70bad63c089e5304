// Decides which requests the TCP server answers. docs/deploy/security.md explains the threats.
import { createHmac } from 'node:crypto'
import { isIP } from 'node:net'
import { hostname } from 'node:os'
import type { Hono, Next } from 'hono'
import { getCookie, setCookie } from 'hono/cookie'
import { AdmissionError, InvalidParametersError, OverloadedError, toWireError } from '../common/index.ts'
import { type AccessService, TOKEN_PREFIX, type TokenInfo } from '../node/service-types.ts'
import { grantOf } from './actor-tokens.ts'
import { CONTENT_SECURITY_POLICY } from './dashboard/assets.ts'
import { bearerToken, type Env, isSecret, methodOf, type RequestContext } from './http.ts'
import { API } from './protocol.ts'
import { RateLimiter } from './rate-limiter.ts'
import { includesRole, roleFor } from './roles.ts'

const SECURITY_HEADERS = {
  'content-security-policy': CONTENT_SECURITY_POLICY,
  'x-content-type-options': 'nosniff',
  'cross-origin-resource-policy': 'same-origin',
  'cross-origin-opener-policy': 'same-origin',
  'referrer-policy': 'no-referrer',
  'cache-control': 'no-store'
}

/** Cookies are not allowed, so a page can do only what the token that it sends permits. */
const CORS_HEADERS = {
  'access-control-allow-methods': 'GET, POST',
  'access-control-allow-headers': 'authorization, content-type, accept, traceparent, tracestate, last-event-id, gradmesh-end-record',
  'access-control-expose-headers': 'retry-after, gradmesh-end-record',
  'access-control-max-age': '600',
  vary: 'origin'
}

/** How often an open request checks that its named token is still valid. */
const RECHECK_INTERVAL_MS = 2000
/** The limit for each token whose role is not admin. */
const MAX_REQUESTS_PER_SECOND = 1000

const DOWNLOAD = /^\/v1\/jobs\/[^/]+\/files\/[^/]+$/
/** The paths of `routes/calls.ts`. No other route has this many segments below `/actors`. */
const ACTOR_CALL = /^(\/v1)?\/actors\/[^/]+\/[^/]+\/(events\/)?[^/]+$/

export function isLoopback(host: string): boolean {
  return host === 'localhost' || host === '::1' || (isIP(host) === 4 && host.startsWith('127.'))
}

/**
 * Sets the security headers, and refuses requests that another web site may have caused.
 *
 * @param host - the address that the server listens on
 * @param allowedHosts - further names by which clients reach the server
 * @param allowedOrigins - the web sites that may use the routes of actor calls
 * @throws InvalidParametersError if one of those is not an origin
 */
export function checkHostAndOrigin(app: Hono<Env>, host: string, allowedHosts: string[], allowedOrigins: string[] = []): void {
  const origins = allowedOrigins.map(parseOrigin)
  const extra = allowedHosts.map(name => hostnameOf(`http://${name}`))
  const own = isLoopback(host) ? [] : [host.toLowerCase(), hostname().toLowerCase()]
  // DNS rebinding needs a name, so a server that is open to the network may be reached by any address.
  const isAllowed = (name: string) => isLoopback(name) || [...own, ...extra].includes(name) || (own.length > 0 && isIP(name) !== 0)
  app.use(async (c, next) => {
    // They are set on Node's response, because streams are written to it directly.
    for (const [name, value] of Object.entries(SECURITY_HEADERS)) c.env.outgoing.setHeader(name, value)
    const { host: authority = '', origin } = c.env.incoming.headers
    const name = hostnameOf(`http://${authority}`)
    // A browser refuses this server's certificate for another site's name, so with TLS any name is safe.
    if (name === undefined || !(isAllowed(name) || isEncrypted(c)))
      return refuse(
        c,
        403,
        `the host '${authority.slice(0, 200)}' is not allowed; use localhost, or start the server with --allow-host NAME`
      )
    if (origin !== undefined && origins.includes(origin) && ACTOR_CALL.test(c.req.path)) {
      const headers = { ...CORS_HEADERS, 'access-control-allow-origin': origin }
      for (const [name, value] of Object.entries(headers)) c.env.outgoing.setHeader(name, value)
      // A browser sends its preflight request without the token.
      return c.req.method === 'OPTIONS' ? c.body(null, 204) : await next()
    }
    const isOwnOrigin = origin === `http://${authority}` || origin === `https://${authority}`
    if (origin !== undefined && !isOwnOrigin && !extra.some(allowed => allowed !== undefined && origin === `https://${allowed}`))
      return refuse(c, 403, `requests from the origin '${origin.slice(0, 200)}' are not allowed`)
    return await next()
  })
}

export interface TokenChecks {
  /** A second token that permits only `GET /metrics`. */
  metricsToken?: string | undefined
  /** Returns the named tokens of the node that answers a request. Without it, the server accepts none. */
  accessFor?(c: RequestContext): Promise<AccessService | undefined>
}

/**
 * Makes all routes that are added later require a token. Browsers send a cookie to every port of a host, so the cookie does not contain
 * the token and permits only downloads.
 */
export function requireToken(app: Hono<Env>, token: string, { metricsToken, accessFor }: TokenChecks = {}): void {
  const derive = (purpose: string) => createHmac('sha256', token).update(purpose).digest('hex')
  const cookieName = `gradmesh-${derive('name').slice(0, 8)}`
  /** The cookie of a named token begins with the token's id, so that it ends with the token. */
  const cookieOf = (id?: string) => (id === undefined ? derive('downloads') : `${id}.${derive(`downloads of ${id}`)}`)
  const limiter = new RateLimiter()
  app.use(async (c, next) => {
    const given = bearerToken(c)
    const isRead = methodOf(c) === 'GET'
    if (isSecret(given, token)) return await next()
    const isScrape = isRead && c.req.path === '/metrics'
    if (isScrape && metricsToken !== undefined && isSecret(given, metricsToken)) return await next()
    if (given?.startsWith(TOKEN_PREFIX)) {
      const access = await accessFor?.(c)
      return await admitPerson(c, next, limiter, async () => await access?.findToken(given))
    }
    const cookie = isRead && DOWNLOAD.test(c.req.path) ? getCookie(c, cookieName) : undefined
    if (isSecret(cookie, cookieOf())) return await next()
    const [id] = cookie?.split('.') ?? []
    if (id !== undefined && isSecret(cookie, cookieOf(id))) {
      const access = await accessFor?.(c)
      return await admitPerson(c, next, limiter, async () => (await access?.tokens())?.find(known => known.id === id))
    }
    // A browser's EventSource cannot send headers. URLs end up in logs, so no other kind of token is accepted there.
    const inUrl = isRead && ACTOR_CALL.test(c.req.path) ? c.req.query('token') : undefined
    const grant = grantOf(token, `Bearer ${given ?? inUrl}`)
    if (grant !== undefined && grant.expires > Date.now()) {
      if (!ACTOR_CALL.test(c.req.path) && c.req.path !== `${API}/server`)
        return refuse(c, 403, 'the token permits only POST /actors/NAME/KEY/METHOD and GET /actors/NAME/KEY/events/EVENT')
      c.set('grant', grant)
      return await next()
    }
    if (grant !== undefined) return refuse(c, 401, `the token expired at ${new Date(grant.expires).toISOString()}; create a new one`)
    return refuse(c, 401, 'the token is missing or wrong; send the token that the server printed as "Authorization: Bearer TOKEN"')
  })
  app.post(`${API}/session`, c => {
    setCookie(c, cookieName, cookieOf(c.var.caller?.token), { httpOnly: true, sameSite: 'Strict', secure: isEncrypted(c) })
    return c.json({})
  })
}

/** Passes on a request with a named token if the token's role permits it, and ends the request when the token ends. */
async function admitPerson(c: RequestContext, next: Next, limiter: RateLimiter, find: () => Promise<TokenInfo | undefined>) {
  const found = await find()
  if (found === undefined)
    return refuse(c, 401, 'the token is wrong or has expired, or this node does not know it; ask an admin for a new one')
  const { id, name, role, revoked } = found
  if (revoked !== undefined)
    return refuse(c, 401, `the token was revoked at ${new Date(revoked).toISOString()}; ask an admin for a new one`)
  const needed = roleFor(methodOf(c), c.req.path)
  if (!includesRole(role, needed))
    return refuse(
      c,
      403,
      `${c.req.method} ${c.req.path.slice(0, 200)} needs the role ${needed}, but the token of ${name} has the role ${role}`
    )
  const admitted = role === 'admin' ? () => {} : limiter.admit({ id, rate: MAX_REQUESTS_PER_SECOND })
  if (typeof admitted !== 'function') return c.json({ error: toWireError(new OverloadedError(`${admitted.reason}; try again later`)) }, 429)
  const end = () => c.env.outgoing.destroy()
  const timer = setInterval(() => find().then(now => (now === undefined || now.revoked !== undefined) && end(), end), RECHECK_INTERVAL_MS)
  c.set('caller', { name, role, token: id })
  try {
    return await next()
  } finally {
    clearInterval(timer)
    admitted()
  }
}

function isEncrypted(c: RequestContext): boolean {
  return 'encrypted' in c.env.incoming.socket
}

function refuse(c: RequestContext, status: 401 | 403, message: string): Response {
  if (status === 401) c.header('www-authenticate', 'Bearer')
  return c.json({ error: toWireError(new AdmissionError(message)) }, status)
}

/** Returns an origin as browsers send it. @throws InvalidParametersError */
function parseOrigin(text: string): string {
  const url = URL.parse(text)
  if (url !== null && /^https?:$/.test(url.protocol) && url.href === `${url.origin}/` && !text.includes('*')) return url.origin
  throw new InvalidParametersError(
    `an allowed origin must look like https://app.example.org, without a path or *, not '${text.slice(0, 200)}'`
  )
}

/** Returns a URL's host name, without the brackets of an IPv6 address. */
function hostnameOf(url: string): string | undefined {
  return URL.parse(url)?.hostname.replace(/^\[|\]$/g, '')
}
