// Decides which requests the TCP server answers. docs/reference/security.md explains the threats.
import { createHmac } from 'node:crypto'
import { isIP } from 'node:net'
import { hostname } from 'node:os'
import type { Hono } from 'hono'
import { getCookie, setCookie } from 'hono/cookie'
import { AdmissionError, toWireError } from '../common/index.ts'
import { grantOf } from './actor-tokens.ts'
import { CONTENT_SECURITY_POLICY } from './dashboard/assets.ts'
import { type Env, isSecret, type RequestContext } from './http.ts'
import { API } from './protocol.ts'

const SECURITY_HEADERS = {
  'content-security-policy': CONTENT_SECURITY_POLICY,
  'x-content-type-options': 'nosniff',
  'cross-origin-resource-policy': 'same-origin',
  'cross-origin-opener-policy': 'same-origin',
  'referrer-policy': 'no-referrer',
  'cache-control': 'no-store'
}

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
 */
export function checkHostAndOrigin(app: Hono<Env>, host: string, allowedHosts: string[]): void {
  const extra = allowedHosts.map(name => hostnameOf(`http://${name}`))
  const own = isLoopback(host) ? [] : [host.toLowerCase(), hostname().toLowerCase()]
  // DNS rebinding needs a name, so a server that is open to the network may be reached by any address.
  const isAllowed = (name: string) => isLoopback(name) || [...own, ...extra].includes(name) || (own.length > 0 && isIP(name) !== 0)
  app.use(async (c, next) => {
    // They are set on Node's response, because streams are written to it directly.
    for (const [name, value] of Object.entries(SECURITY_HEADERS)) c.env.outgoing.setHeader(name, value)
    const { host: authority = '', origin } = c.env.incoming.headers
    const name = hostnameOf(`http://${authority}`)
    if (name === undefined || !isAllowed(name))
      return refuse(
        c,
        403,
        `the host '${authority.slice(0, 200)}' is not allowed; use localhost, or start the server with --allow-host NAME`
      )
    const isOwnOrigin = origin === `http://${authority}` || origin === `https://${authority}`
    if (origin !== undefined && !isOwnOrigin && !extra.some(allowed => allowed !== undefined && origin === `https://${allowed}`))
      return refuse(c, 403, `requests from the origin '${origin.slice(0, 200)}' are not allowed`)
    return await next()
  })
}

/**
 * Makes all routes that are added later require the token. Browsers send a cookie to every port of a host, so the cookie does not contain
 * the token and permits only downloads.
 *
 * @param metricsToken - a second token that permits only `GET /metrics`
 */
export function requireToken(app: Hono<Env>, token: string, metricsToken?: string): void {
  const derive = (purpose: string) => createHmac('sha256', token).update(purpose).digest('hex')
  const cookie = { name: `gradmesh-${derive('name').slice(0, 8)}`, value: derive('downloads') }
  app.use(async (c, next) => {
    const isDownload = c.req.method === 'GET' && DOWNLOAD.test(c.req.path)
    if (isSecret(c.req.header('authorization'), `Bearer ${token}`)) return await next()
    const isScrape = c.req.method === 'GET' && c.req.path === '/metrics'
    if (isScrape && metricsToken !== undefined && isSecret(c.req.header('authorization'), `Bearer ${metricsToken}`)) return await next()
    if (isDownload && isSecret(getCookie(c, cookie.name), cookie.value)) return await next()
    const grant = grantOf(token, c.req.header('authorization'))
    if (grant !== undefined && grant.expires > Date.now()) {
      if (!ACTOR_CALL.test(c.req.path) && c.req.path !== `${API}/server`)
        return refuse(c, 403, 'the token permits only POST /actors/NAME/KEY/METHOD and GET /actors/NAME/KEY/events/EVENT')
      c.set('grant', grant)
      return await next()
    }
    c.header('www-authenticate', 'Bearer')
    if (grant !== undefined) return refuse(c, 401, `the token expired at ${new Date(grant.expires).toISOString()}; create a new one`)
    return refuse(c, 401, 'the token is missing or wrong; send the token that the server printed as "Authorization: Bearer TOKEN"')
  })
  app.post(`${API}/session`, c => {
    setCookie(c, cookie.name, cookie.value, { httpOnly: true, sameSite: 'Strict' })
    return c.json({})
  })
}

function refuse(c: RequestContext, status: 401 | 403, message: string): Response {
  return c.json({ error: toWireError(new AdmissionError(message)) }, status)
}

/** Returns a URL's host name, without the brackets of an IPv6 address. */
function hostnameOf(url: string): string | undefined {
  return URL.parse(url)?.hostname.replace(/^\[|\]$/g, '')
}
