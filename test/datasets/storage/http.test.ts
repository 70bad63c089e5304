// starts processes
import { execFile, spawnSync } from 'node:child_process'
import { once } from 'node:events'
import { readFileSync, writeFileSync } from 'node:fs'
import { createServer, request as forward, type IncomingMessage } from 'node:http'
import https from 'node:https'
import { type AddressInfo, connect, type Socket } from 'node:net'
import { join } from 'node:path'
import { pipeline } from 'node:stream'
import { promisify } from 'node:util'
import t, { type Test } from 'tap'
import { BLOCK_BYTES } from '../../../datasets/storage/block-cache.ts'
import { routeTo } from '../../../datasets/storage/remote/proxy.ts'
import { TransientError } from '../../../datasets/storage/remote/retry.ts'
import { noise } from './contract.ts'
import { remote, serve, serveFolder, setEnv } from './servers.ts'

const folder = t.testdir()
const content = Buffer.from(noise(16 * BLOCK_BYTES))
writeFileSync(join(folder, 'data.bin'), content)
setEnv(t, { http_proxy: '', https_proxy: '', no_proxy: '', HTTP_PROXY: '', HTTPS_PROXY: '', NO_PROXY: '' })
const PROXY_LOGIN = `Basic ${Buffer.from('ann:p@ss').toString('base64')}`

/** Starts a proxy that needs a login and forwards only to loopback. */
async function serveProxy(t: Test) {
  const requests: IncomingMessage[] = []
  const sockets: Socket[] = []
  const admits = (request: IncomingMessage) => requests.push(request) > 0 && request.headers['proxy-authorization'] === PROXY_LOGIN
  const server = createServer((request, response) => {
    if (!admits(request)) return void response.writeHead(407).end()
    const { port, pathname, search } = new URL(request.url ?? '')
    const options = { host: '127.0.0.1', port, path: pathname + search, method: request.method, headers: request.headers }
    request.pipe(forward(options, reply => reply.pipe(response.writeHead(reply.statusCode ?? 0, reply.headers))))
  })
  server.on('connection', socket => sockets.push(socket))
  server.on('connect', (request, socket) => {
    if (!admits(request)) return void socket.end('HTTP/1.1 407 Login\r\n\r\n')
    socket.write('HTTP/1.1 200 OK\r\n\r\n')
    // Either side may reset the connection when it is done.
    pipeline(socket, connect(Number(request.url?.split(':')[1]), '127.0.0.1'), socket, () => {})
  })
  await once(server.listen(0, '127.0.0.1'), 'listening')
  t.teardown(() => {
    server.close()
    for (const socket of sockets) socket.destroy()
  })
  const host = `127.0.0.1:${(server.address() as AddressInfo).port}`
  return { host, url: `http://ann:p%40ss@${host}`, requests }
}

await t.test('a request waits as long as Retry-After says, and loses no attempt', async t => {
  const server = await serveFolder(t, folder)
  const times: number[] = []
  server.intercept = (_, response) => times.push(performance.now()) === 1 && response.writeHead(429, { 'retry-after': '1' }).end()
  t.equal((await remote(t, { attempts: 1 }).stat(`${server.url}/data.bin`))?.size, content.length)
  t.ok(times[1] - times[0] >= 1000, 'it does not come back early')
  server.intercept = (_, response) => response.writeHead(503, { 'retry-after': '3600' }).end()
  await t.rejects(remote(t).stat(`${server.url}/data.bin`), /HTTP status 503\): the server asks to wait for 3600 s/)
  const waitOf = (after: string) => new TransientError('', { 'retry-after': after, date: 'Mon, 01 Jan 2024 10:00:00 GMT' }).waitMs
  t.strictSame(['Mon, 01 Jan 2024 10:00:20 GMT', '0', 'soon', ''].map(waitOf), [20_000, undefined, undefined, undefined])
})

await t.test("a redirect's target is used until it refuses, and never gets the credentials of the first origin", async t => {
  const files = await serveFolder(t, folder)
  let signature = 1
  files.intercept = (_, response, url) => url.search !== `?signed=${signature}` && response.writeHead(403).end()
  const hub = await serve(t, (_, response) => response.writeHead(302, { location: `${files.url}/data.bin?signed=${signature}` }).end())
  setEnv(t, { GRADMESH_HTTP_CREDENTIALS: `${hub.url}=token` })
  const storage = remote(t, { attempts: 1 })
  const [file] = (await storage.list(`${hub.url}/data.bin`)).files
  const readsBlock = async (block: number) =>
    content.subarray(block * BLOCK_BYTES, block * BLOCK_BYTES + 9).equals(await storage.read(file, block * BLOCK_BYTES, 9))
  for (const block of [14, 11, 8]) t.ok(await readsBlock(block))
  t.equal(hub.requests.length, 1)
  signature++
  for (const block of [5, 2]) t.ok(await readsBlock(block))
  t.strictSame(
    hub.requests.map(request => request.headers.authorization),
    ['Bearer token', 'Bearer token']
  )
  t.notOk(files.requests.some(request => request.headers.authorization))
})

await t.test('HTTP and S3 requests go through HTTP_PROXY', async t => {
  const [proxy, server] = [await serveProxy(t), await serveFolder(t, folder)]
  setEnv(t, { HTTP_PROXY: proxy.url, AWS_ENDPOINT_URL: server.url, AWS_NO_SIGN_REQUEST: '1', AWS_EC2_METADATA_DISABLED: 'true' })
  const storage = remote(t, { attempts: 1 })
  const [file] = (await storage.list(`${server.url}/data.bin`)).files
  t.ok(content.equals(await storage.read(file, 0, file.size)))
  server.intercept = (_, response) => response.writeHead(200, { 'content-length': 7 }).end()
  t.equal((await storage.stat('s3://bucket/key'))?.size, 7)
  t.equal(proxy.requests.length, server.requests.length)

  process.env.HTTP_PROXY = `ann:wrong@${proxy.host}`
  const refusal = `the proxy ${proxy.host} of HTTP_PROXY refuses ${server.url} with HTTP status 407; name it as http://USER:PASSWORD@HOST:PORT`
  await t.rejects(storage.stat(`${server.url}/data.bin`), { exitCode: 2, message: refusal })
  process.env.HTTP_PROXY = 'socks5://ann:secret@127.0.0.1:1080'
  await t.rejects(storage.stat(`${server.url}/data.bin`), { exitCode: 2, message: /^HTTP_PROXY does not name an HTTP proxy(?!.*secret)/ })
})

await t.test('NO_PROXY exempts domains, addresses, ports and subnets', async t => {
  setEnv(t, { HTTPS_PROXY: '127.0.0.1:3128', NO_PROXY: 'Lab.example, .corp.example,minio:9000 10.0.0.0/8,::1' })
  const direct = ['lab.example', 'a.lab.example', 'corp.example', 'a.corp.example:1', 'minio:9000', '10.2.3.4', '[::1]:8']
  const proxied = ['mylab.example', 'minio', '11.2.3.4', '[::2]']
  for (const host of [...direct, ...proxied])
    t.equal((await routeTo(new URL(`https://${host}`))) === undefined, direct.includes(host), host)
  t.equal(await routeTo(new URL('http://mylab.example')), undefined, 'HTTPS_PROXY is not for plain HTTP')
})

const [key, cert] = [join(folder, 'key.pem'), join(folder, 'cert.pem')]
const certificate = 'req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1'
const hasCertificate = spawnSync('openssl', [...certificate.split(' '), '-keyout', key, '-out', cert]).status === 0

await t.test('HTTPS goes through a tunnel of HTTPS_PROXY', { skip: !hasCertificate && 'openssl is not installed' }, async t => {
  const proxy = await serveProxy(t)
  const server = https.createServer({ key: readFileSync(key), cert: readFileSync(cert) }, (_, response) => response.end('seven b'))
  await once(server.listen(0, '127.0.0.1'), 'listening')
  t.teardown(() => server.close().closeAllConnections())
  const host = `127.0.0.1:${(server.address() as AddressInfo).port}`
  setEnv(t, { HTTPS_PROXY: proxy.url })
  // Node.js reads NODE_EXTRA_CA_CERTS only when it starts.
  const program = `import { createStorage } from '${new URL('../../../datasets/storage/index.ts', import.meta.url)}'
    const storage = createStorage()
    process.stdout.write(await storage.read(await storage.stat('https://${host}/a'), 0, 7))
    await storage.close()`
  const env = { ...process.env, NODE_EXTRA_CA_CERTS: cert }
  const flags = ['--experimental-strip-types', '--input-type=module', '--eval']
  t.equal((await promisify(execFile)(process.execPath, [...flags, program], { env })).stdout, 'seven b')
  t.match(proxy.requests[0], { method: 'CONNECT', url: host })
  await t.rejects(remote(t).stat(`https://${host}/a`), /NODE_EXTRA_CA_CERTS/, 'the certificate is still checked')
  process.env.HTTPS_PROXY = proxy.host
  await t.rejects(remote(t).stat(`https://${host}/a`), /of HTTPS_PROXY refuses https:.* with HTTP status 407/)
})
