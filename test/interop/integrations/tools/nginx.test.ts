// Runs the HTTP API behind nginx with its default settings, under which nginx speaks HTTP/1.0 to the node.
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { existsSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { createServer } from 'node:http'
import type { AddressInfo } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import t from 'tap'
import { writeLogins } from '../../../../cli/control/logins.ts'
import { ended, until } from '../../../processes/cluster.ts'
import { CONTENT, type Front, serveBehind, testTransfers } from '../../../web/transfers.ts'
import { findNginx, findPython, runPython } from '../../support/programs.ts'

const { path: nginx, skip } = findNginx()
const python = findPython('numpy')

const behindNginx: Front = async (t, upstream) => {
  const folder = mkdtempSync(join(tmpdir(), 'gradmesh-nginx-'))
  const probe = createServer().listen(0, '127.0.0.1')
  await once(probe, 'listening')
  const address = `127.0.0.1:${(probe.address() as AddressInfo).port}`
  await once(probe.close(), 'close')
  const folders = ['client_body', 'proxy', 'fastcgi', 'uwsgi', 'scgi'].map(name => `${name}_temp_path temporary;`).join(' ')
  const server = `server { listen ${address}; location / { proxy_pass ${upstream}; } }`
  writeFileSync(join(folder, 'conf'), `daemon off; master_process off; pid pid; events {} http { access_log off; ${folders} ${server} }`)
  const child = spawn(nginx, ['-p', folder, '-e', join(folder, 'log'), '-c', join(folder, 'conf')], { stdio: 'inherit' })
  t.teardown(async () => {
    child.kill('SIGKILL')
    await ended(child)
    rmSync(folder, { recursive: true })
  })
  await until('nginx to listen', () => existsSync(join(folder, 'pid')))
  return `http://${address}`
}

testTransfers(t, behindNginx, skip)

t.test('a backup that is cut between two parts fails, and leaves the previous file', { skip }, async t => {
  const { world, node, relay, target } = await serveBehind(t, behindNginx)
  writeLogins(join(world.folder, 'gradmesh'), [target])
  const path = join(world.folder, 'mesh.backup')
  t.equal(await world.mesh('backup', path, '--node', target.url), 0, world.stderr.text)
  const previous = readFileSync(path)
  const [part] = node.backupItems
  node.backup = async function* ({ signal }: { signal?: AbortSignal } = {}) {
    relay.lastBytes = 0
    yield part!
    await until('the relay to pass the part on', () => relay.lastBytes > 1000)
    relay.cutAll()
    await once(signal!, 'abort')
  }
  t.equal(await world.mesh('backup', path, '--node', target.url), 1)
  t.match(world.stderr.lines.at(-1), /went away in the middle of its answer/)
  t.same(readFileSync(path), previous)
})

t.test("nginx's own error pages are reported as such", { skip }, async t => {
  const { client, relay } = await serveBehind(t, behindNginx)
  await t.rejects(client.restore(new Uint8Array(2 ** 20 + 1)), { name: 'TooLargeError', message: /a proxy .* 413 .*client_max_body_size/ })
  relay.isDown = true
  await t.rejects(client.status(), { name: 'UnreachableError', message: /^a proxy .* answered 502 Bad Gateway instead of the node/ })
})

t.test('the Python client resumes a download, and notices a cut stream and an error page', { skip: skip || python.skip }, async t => {
  const { relay, target } = await serveBehind(t, behindNginx)
  const run = (code: string) => {
    const start = `import io, sys; sys.path.insert(0, sys.argv[1]); from gradmesh._http import Http; http = Http(*sys.argv[2:])`
    const program = `${start}\ntry:\n  ${code}\nexcept Exception as error: print(type(error).__name__, error)`
    return runPython(python.path, program, [new URL('../../../../python', import.meta.url).pathname, target.url, target.token])
  }
  const download = 'file = io.BytesIO(); http.download("jobs/job-1/files/model.onnx", file); print(file.getvalue().decode())'
  const count = 'with http.open("GET", "stored-actors/export") as response: print(len(list(http.records(response))))'
  relay.cuts = [10_000, 70_000, 0, 5000]
  t.equal(await run(download), `${CONTENT}\n`)
  t.equal(await run(count), '50\n')
  relay.cuts = [relay.lastBytes - '{"type":"end-of-stream"}\n'.length, 10_000]
  relay.isDown = true
  t.match(await run(count), /^UnreachableError .* ended in the middle of an answer/)
  t.match(await run(download), /^UnreachableError a proxy .* 502 Bad Gateway/)
})
