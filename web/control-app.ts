// The routes of a node's control socket.
import type { RequestListener } from 'node:http'
import { AdmissionError, InvalidParametersError, NotFoundError, VersionError } from '../common/index.ts'
import { type Caller, type NodeService, ROLES } from '../node/service-types.ts'
import { logActions } from './callers.ts'
import { bearerToken, createApp, isSecret, listenerOf, type RequestContext, sendResult } from './http.ts'
import { API, CALLER_HEADER, OWNER_VARIABLE } from './protocol.ts'
import { callRoutes } from './routes/calls.ts'
import { nodeRoutes } from './routes/node.ts'

/** @param closing - aborts when the server closes */
export function controlListener(service: NodeService, token: string, closing: AbortSignal): RequestListener {
  const pathOf = (c: RequestContext) => new URL(c.req.url).pathname
  const notFound = (c: RequestContext): never => {
    throw new NotFoundError(`this node's control socket has no ${c.env.incoming.method} ${pathOf(c)}`)
  }
  const app = createApp(closing)
  app.use(async (c, next) => {
    const version = `/${pathOf(c).split('/')[1]}`
    if (version !== API)
      throw new VersionError(`this node's control socket speaks ${API}, not ${version}; use the same version of mesh on both`)
    if (!isSecret(bearerToken(c), token))
      throw new AdmissionError("this node's control socket requires the token in its state folder; use the same version of mesh on both")
    // The router would accept an invalid escape as text, and would answer HEAD with the GET route.
    decodeURIComponent(pathOf(c))
    if (c.env.incoming.method === 'HEAD') notFound(c)
    c.set('node', service)
    c.set('caller', parseCaller(c.req.header(CALLER_HEADER)))
    await next()
  })
  app.use(logActions)
  // Only a client on this machine has a use for the node's paths.
  app.get(`${API}/jobs/:job/paths/:name`, c => {
    const { job, name } = c.req.param()
    return sendResult(c, service.locateFile?.(job, name, { signal: c.var.signal }) ?? notFound(c))
  })
  return listenerOf(app.route(API, nodeRoutes()).route(API, callRoutes()).all('*', notFound))
}

/** Whoever can use the socket can do everything, so the header is believed. @throws InvalidParametersError */
function parseCaller(header: string | undefined): Caller | undefined {
  if (header === undefined) return undefined
  const { name, role, token } = JSON.parse(decodeURIComponent(header))
  if (typeof name === 'string' && /^\P{Cc}{1,64}$/u.test(name) && ROLES.includes(role)) return { name, role, token }
  throw new InvalidParametersError(`the name of a job's owner must have 1 to 64 characters; check ${OWNER_VARIABLE}`)
}
