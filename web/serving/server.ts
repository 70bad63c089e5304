import { Hono } from 'hono'
import { MalformedError } from '../../common/index.ts'
import { checkHostAndOrigin, isLoopback, requireToken } from '../access.ts'
import type { Env } from '../http.ts'
import { statusOf } from '../http.ts'
import { closeServer } from '../http-server.ts'
import { accessOf, createServerFor, type HttpOptions, listen } from '../listen.ts'
import { addHealthRoutes, addModelRoutes, type ServedByRoutes } from './routes.ts'

/** The usual port of the Open Inference Protocol. */
const DEFAULT_PORT = 8000

/**
 * Serves a model over HTTP.
 *
 * @throws InUseError if the port is taken, or InvalidParametersError if the address or the token is invalid
 */
export async function listenFor(
  model: ServedByRoutes,
  options: HttpOptions
): Promise<{ url: string; token: string; close(): Promise<void> }> {
  const { host, allowedHosts, token } = accessOf(options)
  const app = new Hono<Env>()
  // In this protocol, `error` is the message itself.
  app.onError((error, c) => c.json({ error: error.message }, error instanceof MalformedError ? 400 : statusOf(error)))
  app.use(async (c, next) => {
    await next()
    if (c.res.status !== 401 && c.res.status !== 403) return
    const { error } = (await c.res.json()) as { error: { message: string } }
    c.res = c.json({ error: error.message }, c.res.status)
  })
  checkHostAndOrigin(app, host, allowedHosts)
  addHealthRoutes(app, model)
  requireToken(app, token)
  addModelRoutes(app, model)
  const server = await createServerFor(app, {}, options)
  const url = await listen(server, host, options.port, DEFAULT_PORT)
  if (!isLoopback(host) && options.tls === undefined)
    options.logger?.warn(`the server on ${host} is not encrypted; put a proxy with TLS in front of it`)
  return { url, token, close: () => closeServer(server) }
}
