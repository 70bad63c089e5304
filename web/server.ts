import { mkdir, mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import type { Hono } from 'hono'
import { NotFoundError } from '../common/index.ts'
import { version } from '../jobs/version.ts'
import type { Caller, NodeService, RunningNode } from '../node/service-types.ts'
import { checkHostAndOrigin, isLoopback, requireToken, type TokenChecks } from './access.ts'
import type { ServerInfo } from './api-types.ts'
import { logActions } from './callers.ts'
import { type ControlServer, serveControl } from './control-socket.ts'
import { Histories, meshFeed } from './history/histories.ts'
import { closingError, createApp, type Env, type RequestContext } from './http.ts'
import { closeServer } from './http-server.ts'
import { accessOf, createServerFor, type HttpOptions, listen } from './listen.ts'
import { API } from './protocol.ts'
import { assetRoutes } from './routes/assets.ts'
import { callRoutes } from './routes/calls.ts'
import { commandRoutes } from './routes/commands.ts'
import { folderRoutes } from './routes/folders.ts'
import { healthRoutes, type Readiness } from './routes/health.ts'
import { historyRoutes } from './routes/history.ts'
import { jobRoutes, nodeOf, nodeRoutes } from './routes/node.ts'
import { type FindJob, RunFolders } from './run-folders.ts'

export { RunFolders }

/** A running server of the HTTP API and the dashboard. */
export interface HttpServer {
  /** The base URL, such as `http://127.0.0.1:8470`. */
  url: string
  token: string
  /** With `tls`: the SHA-256 fingerprint of the certificate that the server started with. */
  fingerprint?: string
  /** The URL to open in a browser. It contains the token. */
  dashboard: string
  /** Ends the requests in flight and refuses new ones. `/healthz` keeps succeeding, and `/readyz` answers 503 until {@link close}. */
  drain(): void
  /** Ends the requests in flight, deletes the uploads and stops listening. The node keeps running. */
  close(): Promise<void>
}

/** Only a node in this process answers the readiness probe itself. The client of any other node must tell it who is calling. */
type ProbedNode = NodeService &
  Partial<Pick<RunningNode, 'isDraining' | 'storageFault' | 'hasRetiredKey'>> & { onBehalfOf?(caller: Caller): NodeService }

/** Returns the node for the next request, and what selects it in `--node` if commands can reach it. @throws UnreachableError */
export type NodeConnector = () => Promise<{ service: ProbedNode; folder?: string }>

/** Adds a server's routes, and returns a function that releases what they hold. */
type Routes = (app: Hono<Env>) => () => Promise<void>

/**
 * Serves the dashboard and the HTTP API of a node over TCP. docs/reference/http-api.md lists the routes.
 *
 * @throws InUseError if the port is taken, or InvalidParametersError if the address or the token is invalid
 */
export function serveHttp(node: NodeService, options: HttpOptions = {}): Promise<HttpServer> {
  return serveNode(async () => ({ service: node }), options)
}

/** Like {@link serveHttp}, for a node that may change between requests. */
export function serveNode(connect: NodeConnector, options: HttpOptions): Promise<HttpServer> {
  // A probe needs no token, so it is not told why there is no node. Every other request reports the error.
  const readiness = (): Promise<Readiness> =>
    connect().then(
      ({ service }) => readinessOf(service),
      () => 'no node'
    )
  // The node that has checked a token must also answer the request, because another one may belong to another mesh.
  const chosen = new WeakMap<RequestContext, ProbedNode>()
  const nodeFor = async (c: RequestContext): Promise<ProbedNode> => {
    if (!chosen.has(c)) chosen.set(c, (await connect()).service)
    return chosen.get(c)!
  }
  const accessFor = async (c: RequestContext) => (await nodeFor(c)).access
  return serve('node', { ...options, accessFor }, readiness, app => {
    const feed = meshFeed(async () => (await connect()).service)
    const histories = new Histories(feed, options.logger)
    let scratch: Promise<string> | undefined
    let control: Promise<ControlServer> | undefined
    const scratchFolder = () => (scratch ??= mkdtemp(join(tmpdir(), 'gradmesh-')))
    // Commands reach a node through a control socket, which a node that a program has started does not have yet.
    const socketFolder = async () => {
      const { service, folder } = await connect()
      if (folder !== undefined) return folder
      // The uploads must not be next to the socket's token, because jobs cannot read a folder that has one.
      const own = join(await scratchFolder(), 'node')
      control ??= mkdir(own).then(() => serveControl({ folder: own, service }))
      await control
      return own
    }
    app.route(API, folderRoutes(scratchFolder))
    app.route(API, commandRoutes(socketFolder))
    app.use(async (c, next) => {
      const [node, { caller }] = [await nodeFor(c), c.var]
      c.set('node', (caller && node.onBehalfOf?.(caller)) ?? node)
      await next()
    })
    app.use(logActions)
    app.route(API, nodeRoutes())
    const calls = callRoutes()
    app.route(API, calls).route('/', calls)
    app.route(API, historyRoutes(nodeOf, histories))
    app.get('/metrics', async c => {
      const { prometheusMetrics } = await import('./prometheus.ts')
      const { type, text } = await prometheusMetrics(await c.var.node.status({ signal: c.var.signal }))
      return c.body(text, 200, { 'content-type': type })
    })
    return async () => {
      histories.close()
      // If either could not be created, the request that needed it has reported the error.
      const [socket, folder] = await Promise.allSettled([control, scratch])
      if (socket.status === 'fulfilled') await socket.value?.close()
      if (folder.status === 'fulfilled' && folder.value !== undefined) await rm(folder.value, { recursive: true, force: true })
    }
  })
}

function readinessOf(node: ProbedNode): Readiness {
  if (node.isDraining?.()) return 'draining'
  if (node.hasRetiredKey?.()) return 'retired key'
  return node.storageFault?.() === undefined ? 'ok' : 'cannot write'
}

/**
 * Serves the dashboard and the read-only part of the HTTP API for run folders, with no node.
 *
 * @param paths - run folders, or folders that contain run folders
 * @param findJob - returns the state of a job whose folder has not recorded its end
 * @throws InvalidParametersError if a path is neither
 */
export async function serveRuns(paths: string[], options: HttpOptions = {}, findJob?: FindJob): Promise<HttpServer> {
  const runs = await RunFolders.open(paths, options.logger, findJob)
  const reader = () => runs
  const readiness = async (): Promise<Readiness> => 'ok'
  return await serve('runs', options, readiness, app => {
    const histories = new Histories(runs.feed, options.logger)
    app.route(API, jobRoutes(reader))
    app.route(API, historyRoutes(reader, histories))
    return async () => histories.close()
  })
}

async function serve(
  mode: ServerInfo['mode'],
  options: HttpOptions & Pick<TokenChecks, 'accessFor'>,
  readiness: () => Promise<Readiness>,
  addRoutes: Routes
): Promise<HttpServer> {
  const { host, allowedHosts, token, metricsToken } = accessOf(options)
  const closing = new AbortController()
  const app = createApp(closing.signal)
  // The probes come before the check of the host, because a kubelet or a load balancer may send any Host header.
  const probe = async () => (closing.signal.aborted ? 'draining' : await readiness())
  app.route('/', healthRoutes(probe))
  checkHostAndOrigin(app, host, allowedHosts, options.allowedOrigins)
  app.route('/', assetRoutes())
  requireToken(app, token, { metricsToken, accessFor: options.accessFor })
  app.use(async (_, next) => {
    if (closing.signal.aborted) throw closingError()
    await next()
  })
  app.get(`${API}/server`, c => c.json({ version, mode, user: c.var.caller?.name, role: c.var.caller?.role } satisfies ServerInfo))
  const release = addRoutes(app)
  app.all('*', c => {
    const server = mode === 'runs' ? 'a server of run folders' : 'this server'
    throw new NotFoundError(`${server} has no ${c.req.method} ${c.req.path.slice(0, 200)}; docs/reference/http-api.md lists the routes`)
  })
  // An upload may take any time.
  const server = await createServerFor(app, { requestTimeout: 0, headersTimeout: 60_000 }, options)
  const url = await listen(server, host, options.port)
  if (!isLoopback(host) && options.tls === undefined)
    options.logger?.warn(`the HTTP server on ${host} is not encrypted, and its token permits running code here; pass --tls`)
  return {
    url,
    token,
    ...(server.fingerprint !== undefined && { fingerprint: server.fingerprint }),
    dashboard: `${url}/#token=${encodeURIComponent(token)}`,
    drain: () => closing.abort(),
    async close() {
      closing.abort()
      await closeServer(server)
      await release()
    }
  }
}
