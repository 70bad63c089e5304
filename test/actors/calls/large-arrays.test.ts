// starts processes
import { randomBytes } from 'node:crypto'
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join as path } from 'node:path'
import { isDeepStrictEqual } from 'node:util'
import t from 'tap'
import { connect, join, serveHttp } from '../../../index.ts'
import { nativeReport } from '../../../native/index.ts'
import { recorder, until } from '../../mesh/fixtures.ts'

const folder = await mkdtemp(path(tmpdir(), 'gradmesh-arrays-'))
const local = { listen: ['/ip4/127.0.0.1/tcp/0'], mdns: false }
const node = await join({ ...local, cpus: 0, stateDir: path(folder, 'node') })
t.teardown(async () => {
  await node.close()
  await rm(folder, { recursive: true, force: true })
})
await writeFile(
  path(folder, 'arrays.ts'),
  `import { actor } from 'gradmesh'
export const Arrays = actor('arrays', {
  calls: {
    echo: (_, value) => value,
    make: (_, bytes) => new Uint8Array(bytes).fill(1),
    forward: ({ at }, value) => at(Arrays, 'other').call('echo', value),
    spread: ({ map }, values) => Array.fromAsync(map(Arrays, 'echo', values)),
    pid: () => process.pid
  }
})`
)
await node.deploy(path(folder, 'arrays.ts'))
const Arrays = { name: 'arrays' }
const long = { deadline: 120_000 }
const random = (bytes: number) => new Int32Array(new Uint8Array(randomBytes(bytes)).buffer)

for (const fabric of ['stream', 'shm'] as const) {
  const skip = fabric === 'shm' && nativeReport().problem
  t.test(`a deployed actor takes, forwards and returns large arrays by ${fabric}`, { skip }, async t => {
    const logger = recorder()
    const invite = await node.invite({ ttl: 600_000 })
    const client = await join({ ...local, client: true, invite, logger, fabrics: [fabric], stateDir: path(folder, fabric) })
    t.teardown(() => client.close())
    const value = {
      weights: random(8e6),
      layers: Array.from({ length: 20 }, () => random(3e5)),
      rows: Array.from({ length: 1000 }, () => random(4000))
    }
    for (const method of ['echo', 'forward'])
      t.ok(isDeepStrictEqual(await client.at<any, any>(Arrays, 'a').call(method, value, long), value), method)
    if (fabric === 'shm') await until(() => logger.lines.some(line => line.endsWith('by shm')), 'the channel uses shared memory')
    t.ok(isDeepStrictEqual(await Array.fromAsync(client.map<any, any>(Arrays, 'echo', value.layers)), value.layers), 'map')
  })
}

t.test("neither the arrays of earlier calls nor ones above the memory limit end the actor's process", async t => {
  const handle = node.at<any, any>(Arrays, 'a')
  const pid = await handle.call('pid')
  const data = new Uint8Array(60e6)
  for (let i = 0; i < 4; i++) t.equal((await handle.call('echo', data, long)).length, data.length)
  const refusal = { name: 'TooLargeError', message: /of its 256 MiB; raise that with mesh policy --memory/ }
  await t.rejects(handle.call('echo', new Uint8Array(260e6), long), refusal)
  await t.rejects(handle.call('make', 130e6, long), refusal)
  t.equal(await handle.call('pid'), pid)
})

t.test('a deployed handler maps a method', async t => {
  t.same(await node.at<any, any>(Arrays, 'a').call('spread', [...'abcdefghijk'], long), [...'abcdefghijk'])
})

t.test('a large result is refused over HTTP', async t => {
  const server = await serveHttp(node, { port: 0 })
  t.teardown(() => server.close())
  const remote = await connect(server.url, { token: server.token })
  await t.rejects(remote.at<any, any>(Arrays, 'a').call('make', 4e6), { name: 'TooLargeError', message: /over HTTP/ })
})
