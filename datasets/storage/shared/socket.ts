/** The protocol by which a trainer asks its own node for shared data. It is HTTP over a socket that only the node's user can open. */

import { mkdirSync, mkdtempSync, rmSync } from 'node:fs'
import { Agent, createServer, get, type IncomingMessage } from 'node:http'
import path from 'node:path'
import { buffer } from 'node:stream/consumers'
import { fromWireError, type Logger, toWireError, UnreachableError } from '../../../common/index.ts'

/** The number of blocks that one storage requests at once. */
const MAX_CONNECTIONS = 32
/** The path of a socket is limited to about 100 bytes. */
const MAX_FOLDER_BYTES = 95

/** Describes a job's shared data as one node has it. */
export interface SharedJob {
  /** The path of the manifest on this machine. */
  manifest: string
  submitter: string
  /** Whether this node is the submitter, whose trainers read the files directly. */
  local: boolean
}

/** What a node does for its trainers. */
export interface SharedDataProvider {
  job(job: string): Promise<SharedJob>
  /** Returns a verified block of the file whose line in the manifest starts at the offset `line`, and stores it in the node's cache. */
  block(job: string, line: number, block: number): Promise<Uint8Array>
}

/**
 * Starts to serve a node's trainers. The socket accepts connections as soon as this returns.
 *
 * @param folder - a folder for the socket that belongs to this node alone; it is created, and deleted again on close
 */
export function serveTrainers(provider: SharedDataProvider, folder: string, logger: Logger): { socket: string; close(): void } {
  if (Buffer.byteLength(folder) > MAX_FOLDER_BYTES) folder = mkdtempSync('/tmp/gradmesh-data-')
  const socket = path.join(folder, 'data')
  mkdirSync(folder, { recursive: true, mode: 0o700 })
  // A node that was killed leaves its socket behind.
  rmSync(socket, { force: true })
  const server = createServer({ keepAliveTimeout: 0 }, async (request, response) => {
    const [, job = '', line, block] = (request.url ?? '').split('/')
    try {
      response.end(line === undefined ? JSON.stringify(await provider.job(job)) : await provider.block(job, Number(line), Number(block)))
    } catch (error) {
      response.writeHead(500).end(JSON.stringify(toWireError(error)))
    }
  })
  server.on('error', error => logger.warn(`trainers cannot get shared data from this node: ${error.message}`))
  server.listen({ path: socket, exclusive: true }).unref()
  return {
    socket,
    close() {
      server.close().closeAllConnections()
      rmSync(folder, { recursive: true, force: true })
    }
  }
}

/** The trainer's end of the socket. */
export class NodeClient implements SharedDataProvider {
  private readonly socketPath: string
  private readonly signal: AbortSignal
  private readonly agent = new Agent({ keepAlive: true, maxSockets: MAX_CONNECTIONS })

  /** @param signal - ends all requests and closes the connections */
  constructor(socketPath: string, signal: AbortSignal) {
    this.socketPath = socketPath
    this.signal = signal
    signal.addEventListener('abort', () => this.agent.destroy())
  }

  async job(job: string): Promise<SharedJob> {
    return JSON.parse((await this.request(`/${job}`)).toString())
  }

  block(job: string, line: number, block: number): Promise<Uint8Array> {
    return this.request(`/${job}/${line}/${block}`)
  }

  private async request(route: string): Promise<Buffer> {
    const { socketPath, agent, signal } = this
    let response: IncomingMessage
    let body: Buffer
    try {
      response = await new Promise((resolve, reject) => get({ socketPath, agent, signal, path: route }, resolve).on('error', reject))
      body = await buffer(response)
    } catch (cause) {
      throw new UnreachableError(`cannot get shared data from this trainer's node: ${(cause as Error).message}`, { cause })
    }
    if (response.statusCode === 200) return body
    throw fromWireError(JSON.parse(body.toString()))
  }
}
