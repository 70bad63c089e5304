import { randomBytes, timingSafeEqual } from 'node:crypto'
import { once } from 'node:events'
import { chmod, rm, writeFile } from 'node:fs/promises'
import type { RequestListener } from 'node:http'
import type { Duplex } from 'node:stream'
import type { NodeService } from '../node/service-types.ts'
import { closeServer, createHttpServer } from './http-server.ts'
import { API, socketPath, tokenPath } from './protocol.ts'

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
  /** Loads the routes only when the first request arrives, which saves a tenth of a second if none does. */
  isRarelyUsed?: boolean
}

/**
 * Serves a node's API to commands that the same user runs on the same machine. The protocol is HTTP over a Unix socket with mode 0600.
 * Responses are JSON, events are JSON lines, and errors are `WireError` objects. A Python program upgrades its connection to the
 * frames of actors/python.
 */
export async function serveControl({ folder, service, isRarelyUsed }: ControlServerInit): Promise<ControlServer> {
  const path = socketPath(folder)
  await rm(path, { force: true })
  // File permissions are not enough: deployed actors run as the same user, and those with network access could connect to the socket.
  const token = randomBytes(32).toString('hex')
  await writeFile(tokenPath(folder), token, { mode: 0o600 })
  const closing = new AbortController()
  let routes: Promise<RequestListener> | undefined
  const load = () => (routes ??= import('./control-app.ts').then(({ controlListener }) => controlListener(service, token, closing.signal)))
  if (!isRarelyUsed) await load()
  const listener: RequestListener = async (request, response) => (await load())(request, response)
  // An upload that `mesh ui` passes on may take any time.
  const server = createHttpServer(listener, { requestTimeout: 0, headersTimeout: 60_000 })
  const programs = new Set<Duplex>()
  server.on('upgrade', ({ url, headers }, socket) => {
    socket.on('error', () => {})
    const given = Buffer.from(headers.authorization ?? '')
    const wanted = Buffer.from(`Bearer ${token}`)
    if (given.length !== wanted.length || !timingSafeEqual(given, wanted)) return void socket.end('HTTP/1.1 401 Unauthorized\r\n\r\n')
    if (url !== `${API}/python` || service.servePython === undefined) return void socket.end('HTTP/1.1 404 Not Found\r\n\r\n')
    socket.write('HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: gradmesh-python\r\n\r\n')
    programs.add(socket.once('close', () => programs.delete(socket)))
    service.servePython(socket)
  })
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
      for (const socket of programs) socket.destroy()
      await closeServer(server)
      await rm(path, { force: true })
      await rm(tokenPath(folder), { force: true })
    }
  }
}
