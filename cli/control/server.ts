import { createHash, randomBytes, timingSafeEqual } from 'node:crypto'
import { chmod, rm, writeFile } from 'node:fs/promises'
import { createServer, type IncomingMessage, type ServerResponse } from 'node:http'
import { pipeline } from 'node:stream/promises'
import { isFinal, type JobEvent, type JobSpec, type NodeService } from '../../actors/training/service-types.ts'
import { AdmissionError, GradmeshError, InvalidParametersError, NotFoundError, toWireError, VersionError } from '../../common/index.ts'
import { actorRoutes } from './actor-routes.ts'
import { body, closingError, jsonLines, type Route } from './answer.ts'
import { withNamedErrors } from './named-errors.ts'
import { API, MAX_CONNECTIONS, socketPath, tokenPath } from './protocol.ts'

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
  const routes = withNamedErrors(Object.entries({ ...routesOf(service), ...actorRoutes(service.actors) }), service)
  // File permissions are not enough: deployed actors run as the same user, and those with network access could connect to the socket.
  const token = randomBytes(32).toString('hex')
  await writeFile(tokenPath(folder), token, { mode: 0o600 })
  const closing = new AbortController()
  const server = createServer({ maxHeaderSize: 16 * 1024, requestTimeout: 60_000 }, (request, response) => {
    void answer(routes, token, request, response, closing.signal)
  })
  server.maxConnections = MAX_CONNECTIONS
  await new Promise<void>((resolve, reject) => {
    server.once('error', reject)
    // The folder already has mode 0700. The umask also makes the socket itself private from the moment it is created.
    const mask = process.umask(0o177)
    try {
      server.listen(path, () => resolve())
    } finally {
      process.umask(mask)
    }
  })
  server.removeAllListeners('error')
  // A failed accept affects only that client, which reports its own error, and must not crash the node.
  server.on('error', () => {})
  await chmod(path, 0o600)
  return {
    path,
    async close() {
      closing.abort()
      const closed = new Promise<void>(resolve => server.close(() => resolve()))
      server.closeIdleConnections()
      // The abort ends the streams. Connections that are still open after a second are closed by force.
      const cut = setTimeout(() => server.closeAllConnections(), 1000)
      await closed
      clearTimeout(cut)
      await rm(path, { force: true })
      await rm(tokenPath(folder), { force: true })
    }
  }
}

function routesOf(service: NodeService): Record<string, Route> {
  return {
    'GET ping': async () => ({ pid: process.pid }),
    'GET status': ({ signal }) => service.status({ signal }),
    'GET jobs': ({ signal }) => service.jobs({ signal }),
    'GET jobs/*': ({ id, signal }) => service.job(id, { signal }),
    'POST jobs': async ({ request, signal }) => service.submit(await body<JobSpec>(request), { signal }),
    'GET jobs/*/events': args => events(service, args),
    'POST jobs/*/stop': ({ id, signal }) => service.stop(id, { signal }),
    'GET jobs/*/files': ({ id, signal }) => service.files(id, { signal }),
    'GET jobs/*/files/*': ({ response, id, item, signal }) => stream(response, service.file(id, item, { signal })),
    'POST invite': async ({ request, signal }) => {
      const { ttl } = await body(request)
      if (typeof ttl !== 'number' || !(ttl > 0)) throw new InvalidParametersError('an invite requires a positive ttl in milliseconds')
      return { invite: await service.invite({ ttl, signal }) }
    },
    'POST members/*/revoke': async ({ id, signal }) => ({ peer: await service.revoke(id, { signal }) }),
    'POST actors/*/recover': async ({ request, id, signal }) =>
      service.recover(id, { force: (await body(request)).force === true, signal }),
    'POST jobs/*/recover': async ({ request, id, signal }) =>
      service.recoverJob(id, { force: (await body(request)).force === true, signal }),
    // Leaving closes this server too. No signal is passed, so that the shutdown does not abort the call that caused it.
    'POST leave': () => service.leave()
  }
}

async function answer(
  routes: Map<string, Route>,
  token: string,
  request: IncomingMessage,
  response: ServerResponse,
  closing: AbortSignal
): Promise<void> {
  const gone = new AbortController()
  response.once('close', () => gone.abort())
  try {
    const url = new URL(request.url ?? '/', 'http://node')
    const [, version, ...encoded] = url.pathname.split('/')
    if (`/${version}` !== API)
      throw new VersionError(`this node's control socket speaks ${API}, not /${version}; use the same version of mesh on both`)
    checkToken(request, token)
    const parts = encoded.map(part => decodeURIComponent(part))
    const pattern = parts.map((part, i) => (i % 2 === 1 ? '*' : part)).join('/')
    const route = routes.get(`${request.method} ${pattern}`)
    if (route === undefined) throw new NotFoundError(`this node's control socket has no ${request.method} ${url.pathname}`)
    const [, id = '', , item = ''] = parts
    const result = await route({ request, response, url, id, item, signal: AbortSignal.any([gone.signal, closing]) })
    if (!response.headersSent) response.writeHead(200, { 'content-type': 'application/json' }).end(JSON.stringify(result ?? {}))
  } catch (error) {
    if (gone.signal.aborted) return
    refuse(response, closing.aborted ? closingError() : error)
  }
}

/** @throws AdmissionError */
function checkToken({ headers }: IncomingMessage, token: string): void {
  const given = createHash('sha256')
    .update(headers.authorization ?? '')
    .digest()
  if (!timingSafeEqual(given, createHash('sha256').update(`Bearer ${token}`).digest()))
    throw new AdmissionError("this node's control socket requires the token in its state folder; use the same version of mesh on both")
}

/** Streams a job's events until the job ends. */
async function events(service: NodeService, { response, url, id, signal }: Parameters<Route>[0]): Promise<void> {
  const from = Number(url.searchParams.get('from') ?? 0)
  const live = url.searchParams.get('live') !== 'false'
  if (!Number.isSafeInteger(from) || from < 0) throw new InvalidParametersError('the parameter "from" must be an event index of 0 or more')
  const untilFinal = async function* (): AsyncGenerator<JobEvent> {
    for await (const event of service.follow(id, { from, live, signal })) {
      yield event
      if (event.type === 'state' && isFinal(event.state)) return
    }
    // The client must not mistake the shutdown of this node for the end of the job.
    if (signal.aborted) throw closingError()
  }
  await jsonLines(response, untilFinal(), signal)
}

/** Streams a file. The status code is sent only after the first chunk is read, so that a missing file gets a proper error. */
async function stream(response: ServerResponse, chunks: AsyncIterable<Uint8Array>): Promise<void> {
  const iterator = chunks[Symbol.asyncIterator]()
  const first = await iterator.next()
  response.writeHead(200, { 'content-type': 'application/octet-stream' })
  const rest = async function* () {
    for (let next = first; !next.done; next = await iterator.next()) yield next.value
  }
  // A failure after the first chunk destroys the connection: the reader sees a stream cut short, never a short file.
  await pipeline(rest(), response)
}

function refuse(response: ServerResponse, error: unknown): void {
  if (response.headersSent) {
    response.destroy()
    return
  }
  const known = error instanceof GradmeshError
  const status = !known ? 500 : error instanceof NotFoundError ? 404 : error.overloaded ? 503 : error.exitCode === 2 ? 400 : 500
  response.writeHead(status, { 'content-type': 'application/json' }).end(JSON.stringify({ error: toWireError(error) }))
}
