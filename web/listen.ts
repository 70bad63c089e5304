import { randomBytes } from 'node:crypto'
import { once } from 'node:events'
import { existsSync } from 'node:fs'
import type { Server, ServerOptions } from 'node:http'
import { type AddressInfo, isIPv6 } from 'node:net'
import { Server as TlsServer } from 'node:tls'
import type { Hono } from 'hono'
import { InUseError, InvalidParametersError, type Logger } from '../common/index.ts'
import { createCertificate, loadCertificate, type TlsOptions } from './certificate.ts'
import { namesOfHost } from './certificate-names.ts'
import { type Env, listenerOf } from './http.ts'
import { createHttpServer } from './http-server.ts'
import { DEFAULT_HTTP_PORT } from './protocol.ts'

/** How often the files of a certificate are read again. */
const RELOAD_INTERVAL_MS = 60_000

/** The options of an HTTP server. */
export interface HttpOptions {
  /** The TCP port. 0 selects a free one. @default 8470, or a free port if that is taken */
  port?: number
  /** The address to listen on. Set `tls` if other machines can reach it. @default 127.0.0.1 */
  host?: string
  /** Further host names that requests may use, such as that of a reverse proxy. */
  allowedHosts?: string[]
  /** The origins of web pages that may call actors, such as `https://app.example.org`. */
  allowedOrigins?: string[]
  /** The token that clients must send, with at least 16 characters. @default GRADMESH_HTTP_TOKEN, or else a random one */
  token?: string
  /** A second token that permits only `GET /metrics`, for a monitoring system. @default GRADMESH_METRICS_TOKEN, or else none */
  metricsToken?: string
  /** Serves HTTPS with this certificate. A renewed one is used within a minute. @default plain HTTP */
  tls?: TlsOptions
  logger?: Logger
}

/** Applies the defaults of the options that control access. @throws InvalidParametersError */
export function accessOf(options: HttpOptions): { host: string; allowedHosts: string[]; token: string; metricsToken?: string } {
  const { host = '127.0.0.1', allowedHosts = [] } = options
  const token = options.token ?? (process.env['GRADMESH_HTTP_TOKEN'] || randomBytes(24).toString('hex'))
  const metricsToken = options.metricsToken ?? (process.env['GRADMESH_METRICS_TOKEN'] || undefined)
  checkToken('the HTTP token (GRADMESH_HTTP_TOKEN)', token)
  if (metricsToken !== undefined) checkToken('the metrics token (GRADMESH_METRICS_TOKEN)', metricsToken)
  // Node.js would listen on every interface.
  if (host === '') throw new InvalidParametersError('the address to listen on is empty; give one such as 127.0.0.1')
  return { host, allowedHosts, token, metricsToken }
}

/** @throws InvalidParametersError */
export function checkToken(what: string, token: string): void {
  if (!/^[\x21-\x7e]{16,}$/.test(token)) throw new InvalidParametersError(`${what} must have at least 16 ASCII characters and no spaces`)
}

/** Creates a server that speaks HTTPS if the options ask for that. @throws InvalidParametersError if the certificate cannot be used */
export async function createServerFor(
  app: Hono<Env>,
  settings: ServerOptions,
  options: HttpOptions
): Promise<Server & { fingerprint?: string }> {
  const { tls, logger, host = '127.0.0.1', allowedHosts = [] } = options
  if (tls === undefined) return createHttpServer(listenerOf(app), settings)
  if (tls.create && !existsSync(tls.cert)) await createCertificate(tls.cert, await namesOfHost([host, ...allowedHosts]))
  let current = loadCertificate(tls)
  const server = Object.assign(createHttpServer(listenerOf(app), settings, current), { fingerprint: current.fingerprint })
  let lastProblem: string | undefined
  const reload = () => {
    try {
      const found = loadCertificate(tls)
      if (found.cert !== current.cert && server instanceof TlsServer) server.setSecureContext(found)
      current = found
      lastProblem = undefined
    } catch (error) {
      const { message } = error as Error
      if (message !== lastProblem) logger?.warn(`the server keeps its earlier certificate: ${message}`)
      lastProblem = message
    }
  }
  server.once('listening', () => {
    const timer = setInterval(reload, RELOAD_INTERVAL_MS).unref()
    server.once('close', () => clearInterval(timer))
  })
  return server
}

/** Starts listening and returns the base URL. Without `port`, it takes a free port if `defaultPort` is in use. */
export async function listen(server: Server, host: string, port: number | undefined, defaultPort = DEFAULT_HTTP_PORT): Promise<string> {
  try {
    await once(server.listen(port ?? defaultPort, host), 'listening')
    const name = host === '0.0.0.0' || host === '::' ? '127.0.0.1' : isIPv6(host) ? `[${host}]` : host
    return `${server instanceof TlsServer ? 'https' : 'http'}://${name}:${(server.address() as AddressInfo).port}`
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code !== 'EADDRINUSE')
      throw new InvalidParametersError(`cannot serve HTTP on ${host}: ${(error as Error).message}`, { cause: error })
    if (port === undefined) return await listen(server, host, 0)
    throw new InUseError(`port ${port} of ${host} is in use; choose another port, or 0 for a free one`, { cause: error })
  }
}
