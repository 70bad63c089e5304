// A web server and a stand-in for WebHDFS, both of which serve a local folder.
import { once } from 'node:events'
import { createWriteStream, existsSync, mkdirSync, readdirSync, readFileSync, renameSync, rmSync, statSync } from 'node:fs'
import { createServer, type IncomingMessage, type ServerResponse } from 'node:http'
import type { AddressInfo } from 'node:net'
import { dirname, join } from 'node:path'
import { pipeline } from 'node:stream/promises'
import type { Test } from 'tap'
import { type RemoteOptions, RemoteStorage } from '../../../datasets/storage/remote/storage.ts'

type Handler = (request: IncomingMessage, response: ServerResponse, url: URL) => unknown

export interface TestServer {
  url: string
  requests: IncomingMessage[]
  /** Handles a request instead of the server if it returns a truthy value. */
  intercept?: Handler
}

export function remote(t: Test, options: RemoteOptions = {}): RemoteStorage {
  const storage = new RemoteStorage(options)
  t.teardown(() => storage.close())
  return storage
}

export function setEnv(t: Test, values: Record<string, string>): void {
  for (const [name, value] of Object.entries(values)) {
    const before = process.env[name]
    process.env[name] = value
    t.teardown(() => void (before === undefined ? delete process.env[name] : Object.assign(process.env, { [name]: before })))
  }
}

export async function serve(t: Test, handle: Handler): Promise<TestServer> {
  const server = createServer(async (request, response) => {
    const url = new URL(state.url + request.url)
    state.requests.push(request)
    if (!(await state.intercept?.(request, response, url))) await handle(request, response, url)
  })
  await once(server.listen(0, '127.0.0.1'), 'listening')
  const state: TestServer = { url: `http://127.0.0.1:${(server.address() as AddressInfo).port}`, requests: [] }
  t.teardown(() => server.close().closeAllConnections())
  return state
}

/** Serves files and index pages. A `bare` server has no ranges, no ETags and no Content-Length. Neither kind answers HEAD. */
export function serveFolder(t: Test, folder: string, { bare = false } = {}): Promise<TestServer> {
  return serve(t, (request, response, { pathname }) => {
    const at = join(folder, decodeURIComponent(pathname))
    if (request.method !== 'GET' || !existsSync(at)) return response.writeHead(request.method === 'GET' ? 404 : 405).end()
    const info = statSync(at)
    if (info.isDirectory()) {
      if (!pathname.endsWith('/')) return response.writeHead(301, { location: `${pathname}/` }).end()
      const names = readdirSync(at, { withFileTypes: true }).map(entry => encodeURIComponent(entry.name) + (entry.isFile() ? '' : '/'))
      const links = ['../', '?C=N;O=D', ...names].map(name => `<a href="${name}">link</a>`)
      return response.writeHead(200, { 'content-type': 'text/html' }).end(links.join('\n'))
    }
    const content = readFileSync(at)
    if (bare) return response.writeHead(200, { 'transfer-encoding': 'chunked' }).end(content)
    const etag = `"${info.size}-${info.mtimeMs}"`
    if ((request.headers['if-match'] ?? etag) !== etag) return response.writeHead(412).end()
    const [, from, to] = /^bytes=(\d+)-(\d+)$/.exec(request.headers.range ?? '')?.map(Number) ?? []
    if (from === undefined) return response.writeHead(200, { etag, 'content-length': info.size }).end(content)
    if (from >= info.size) return response.writeHead(416).end()
    return response.writeHead(206, { etag, 'content-range': `bytes ${from}-${to}/${info.size}` }).end(content.subarray(from, to + 1))
  })
}

export interface WebHdfsOptions {
  /** The only user that is admitted. */
  user?: string
  /** The delegation token that every request must have. */
  token?: string
  /** Behaves like an old HttpFS gateway, which has no paged listings and does not overwrite on rename. */
  old?: boolean
}

/**
 * Stands in for a NameNode and a DataNode. test/interop/webhdfs.test.ts checks it with Hadoop's own client.
 *
 * @returns a server whose `url` starts with `webhdfs://`
 */
export async function serveWebHdfs(t: Test, folder: string, { user, token, old }: WebHdfsOptions = {}): Promise<TestServer> {
  const pathOf = (url: URL) => join(folder, decodeURIComponent(url.pathname.replace('/webhdfs/v1', '')))
  const dataNode = await serve(t, async (request, response, url) => {
    const at = pathOf(url)
    if (request.method === 'PUT') {
      mkdirSync(dirname(at), { recursive: true })
      await pipeline(request, createWriteStream(at))
      return response.writeHead(201, { 'content-length': 0 }).end()
    }
    const offset = Number(url.searchParams.get('offset'))
    const bytes = readFileSync(at).subarray(offset, offset + Number(url.searchParams.get('length') ?? Number.POSITIVE_INFINITY))
    return response.writeHead(200, { 'content-type': 'application/octet-stream', 'content-length': bytes.length }).end(bytes)
  })
  const nameNode = await serve(t, (request, response, url) => {
    const at = pathOf(url)
    const query = Object.fromEntries(url.searchParams)
    const reply = (body: object, status = 200) =>
      response.writeHead(status, { 'content-type': 'application/json' }).end(JSON.stringify(body))
    const fail = (status: number, javaClassName: string, message: string) =>
      reply({ RemoteException: { exception: javaClassName.split('.').at(-1), javaClassName, message } }, status)
    const redirect = () => response.writeHead(307, { location: dataNode.url + request.url, 'content-length': 0 }).end()
    const statuses = (names: string[]) => ({ FileStatuses: { FileStatus: names.map(name => fileStatus(join(at, name), name)) } })
    if (query.delegation !== token) return fail(401, 'java.lang.SecurityException', `Invalid token ${query.delegation}`)
    if (user !== undefined && query['user.name'] !== user)
      return fail(403, 'org.apache.hadoop.security.AccessControlException', `Permission denied: user=${query['user.name']}`)
    if (query.op !== 'CREATE' && !existsSync(at)) return fail(404, 'java.io.FileNotFoundException', `File does not exist: ${url.pathname}`)
    switch (`${request.method} ${old && query.op === 'LISTSTATUS_BATCH' ? '' : query.op}`) {
      case 'GET GETFILESTATUS':
        return reply({ FileStatus: fileStatus(at, '') })
      case 'GET LISTSTATUS':
        return reply(statuses(readdirSync(at).sort()))
      case 'GET LISTSTATUS_BATCH': {
        const left = readdirSync(at).filter(name => name > (query.startAfter ?? query.startafter ?? ''))
        const page = left.sort().splice(0, 2)
        return reply({ DirectoryListing: { partialListing: statuses(page), remainingEntries: left.length } })
      }
      case 'GET OPEN':
      case 'PUT CREATE':
        return redirect()
      case 'PUT RENAME': {
        const destination = join(folder, query.destination)
        const overwrite = !old && query.renameoptions === 'OVERWRITE'
        if (existsSync(destination) && !overwrite) return reply({ boolean: false })
        renameSync(at, destination)
        return overwrite ? response.writeHead(200, { 'content-length': 0 }).end() : reply({ boolean: true })
      }
      case 'DELETE DELETE':
        rmSync(at)
        return reply({ boolean: true })
      default:
        return fail(400, 'java.lang.IllegalArgumentException', `Invalid value for webhdfs parameter "op": ${query.op}`)
    }
  })
  return Object.assign(nameNode, { url: nameNode.url.replace('http', 'webhdfs') })
}

function fileStatus(at: string, pathSuffix: string): object {
  const info = statSync(at)
  const kind = info.isFile() ? { type: 'FILE', length: info.size } : { type: 'DIRECTORY', length: 0 }
  const fixed = { accessTime: 0, blockSize: 2 ** 27, group: 'supergroup', owner: 'hdfs', permission: '755', replication: 1 }
  return { pathSuffix, modificationTime: Math.floor(info.mtimeMs), ...kind, ...fixed }
}
