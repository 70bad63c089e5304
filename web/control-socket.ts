import { randomBytes } from 'node:crypto'
import { once } from 'node:events'
import { chmod, rm, writeFile } from 'node:fs/promises'
import type { Hono } from 'hono'
import { type Caller, type NodeService, ROLES } from '../actors/training/service-types.ts'
import { AdmissionError, InvalidParametersError, NotFoundError, VersionError } from '../common/index.ts'
import { logActions } from './callers.ts'
import { bearerToken, closeServer, createApp, createHttpServer, type Env, errorStatus, isSecret, type RequestContext } from './http.ts'
import { API, CALLER_HEADER, OWNER_VARIABLE, socketPath, tokenPath } from './protocol.ts'
import { callRoutes } from './routes/calls.ts'
import { nodeRoutes } from './routes/node.ts'

export interface ControlServer {
  /** Path of the socket. */
  path: string
  /** Ends the streams in flight and removes the socket. */
  close(): Promise<void>
}

export interface ControlServerInit {
  /** The node's state folder. This process holds its lock, so any socket that is already there is stale. */
  folder: string
  service: NodeService
}

/**
 * Serves a node's API to commands that the same user runs on the same machine. The protocol is HTTP over a Unix socket with mode 0600.
 * Responses are JSON, events are JSON lines, and errors are `WireError` objects.
 */
export async function serveControl({ folder, service }: ControlServerInit): Promise<ControlServer> {
  const path = socketPath(folder)
  await rm(path, { force: true })
  // File permissions are not enough: deployed actors run as the same user, and those with network access could connect to the socket.
  const token = randomBytes(32).toString('hex')
  await writeFile(tokenPath(folder), token, { mode: 0o600 })
  const closing = new AbortController()
  // An upload that `mesh ui` passes on may take any time.
  const server = createHttpServer(controlApp(service, token, closing.signal), { requestTimeout: 0, headersTimeout: 60_000 })
  // The folder already has mode 0700. The umask also makes the socket itself private from the moment it is created.
  const mask = process.umask(0o177)
  try {
    server.listen(path)
  } finally {
    process.umask(mask)
  }
  await once(server, 'listening')
  await chmod(path, 0o600)
  return {
    path,
    async close() {
      closing.abort()
      await closeServer(server)
      await rm(path, { force: true })
      await rm(tokenPath(folder), { force: true })
    }
  }
}

function controlApp(service: NodeService, token: string, closing: AbortSignal): Hono<Env> {
  const pathOf = (c: RequestContext) => new URL(c.req.url).pathname
  const notFound = (c: RequestContext): never => {
    throw new NotFoundError(`this node's control socket has no ${c.env.incoming.method} ${pathOf(c)}`)
  }
  const app = createApp(closing, errorStatus)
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
  return app.route(API, nodeRoutes()).route(API, callRoutes()).all('*', notFound)
}

/** Whoever can use the socket can do everything, so the header is believed. @throws InvalidParametersError */
function parseCaller(header: string | undefined): Caller | undefined {
  if (header === undefined) return undefined
  const { name, role, token } = JSON.parse(decodeURIComponent(header))
  if (typeof name === 'string' && /^\P{Cc}{1,64}$/u.test(name) && ROLES.includes(role)) return { name, role, token }
  throw new InvalidParametersError(`the name of a job's owner must have 1 to 64 characters; check ${OWNER_VARIABLE}`)
}
