// Fenced actors on real meshes in this process, one of whose nodes is started from an old copy of its state folder.
import { cpSync, readdirSync, rmSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { z } from 'zod'
import { actor, address, Runtime } from '../../../../actors/index.ts'
import { readExport } from '../../../../cli/export-file.ts'
import { silentLogger } from '../../../../common/index.ts'
import { type Mesh, type MeshInit, openState, startMesh } from '../../../../mesh/index.ts'
import { folder, loopback, type TestNode, together, until } from '../../../mesh/fixtures.ts'

type Test = Parameters<typeof folder>[0]
type ActorNode = TestNode & { runtime: Runtime }

const Counter = actor('counter', {
  state: z.object({ n: z.number().default(0), text: z.string().default('') }),
  calls: {
    add: ({ state }, by: number) => (state.n += by),
    write({ state }, length: number) {
      state.text = 'x'.repeat(length)
    },
    get: ({ state }) => [state.n, state.text.length]
  }
})

async function start(t: Test, partitioned: boolean, init: Partial<MeshInit> & { directory?: string } = {}): Promise<ActorNode> {
  const { directory = folder(t) } = init
  const state = openState(directory)
  let runtime: Runtime | undefined
  const prepare = (mesh: Mesh): void => {
    runtime = new Runtime({ mesh, logger: silentLogger, store: state.kv('actors'), ...(partitioned && { partitionFrom: 0 }) })
    runtime.register(Counter)
  }
  const mesh = await startMesh({ ...init, state, listen: loopback, prepare })
  let ending: Promise<void> | undefined
  // The others see a crash, because the network goes first.
  const end = (): Promise<void> =>
    (ending ??= mesh
      .stop()
      .then(() => runtime!.close())
      .then(() => state.close()))
  t.teardown(end)
  return { mesh, state, directory, runtime: runtime!, end }
}

async function three(t: Test, partitioned: boolean): Promise<[ActorNode, ActorNode, ActorNode]> {
  const a = await start(t, partitioned)
  const [b, c] = [await start(t, partitioned, { invite: a.mesh.invite() }), await start(t, partitioned, { invite: a.mesh.invite() })]
  await ready(a, b, c)
  return [a, b, c]
}

async function ready(...nodes: ActorNode[]): Promise<void> {
  await together(...nodes)
  await until(
    () => nodes.every(({ mesh }) => nodes.every(other => mesh.capabilities(other.mesh.peer)?.actors?.length)),
    'all have the code'
  )
}

function copyOf(t: Test, directory: string): string {
  const copy = join(folder(t), 'node')
  cpSync(directory, copy, { recursive: true })
  return copy
}

const counter = ({ runtime }: ActorNode, key: string) => runtime.at(Counter, key)
t.setTimeout(360_000)
const PATIENT = { deadline: 60_000 }

for (const partitioned of [false, true]) {
  const kind = partitioned ? 'in a partition' : 'with its own record'

  t.test(`a restored node gets back the acknowledged writes of an actor ${kind} before it votes`, async t => {
    let [a, b, c] = await three(t, partitioned)
    await counter(a, 'x').call('add', 1, PATIENT)
    const old = copyOf(t, c.directory)
    await b.end()
    await ready(a, c)
    t.equal(await counter(a, 'x').call('add', 100, PATIENT), 101)
    await counter(a, 'x').call('write', 600_000, PATIENT)
    await Promise.all([a.end(), c.end()])

    ;[b, c] = await Promise.all([start(t, partitioned, { directory: b.directory }), start(t, partitioned, { directory: old })])
    await ready(b, c)
    await until(() => /does not vote.* it waits for/.test(b.mesh.problems().join()), 'the problem is shown')
    await t.rejects(counter(b, 'x').call('get', undefined, { deadline: 500 }), 'the old state is not served')
    a = await start(t, partitioned, { directory: a.directory })
    await until(() => !c.mesh.catchUp.isBehind(), 'the node has caught up')
    await a.end()
    await ready(b, c)
    t.same(await counter(b, 'x').call('get', undefined, PATIENT), [101, 600_000], 'the restored node is the only one with the writes')
  })

  t.test(`a node keeps the state of an actor ${kind} that the mesh has lost through a copy that nobody could notice`, async t => {
    let [a, b, c] = await three(t, partitioned)
    for (const key of ['x', 'same']) await counter(a, key).call('add', 1, PATIENT)
    await Promise.all([b.end(), c.end()])
    const old = copyOf(t, c.directory)
    c = await start(t, partitioned, { directory: c.directory })
    await ready(a, c)
    t.equal(await counter(a, 'x').call('add', 100, PATIENT), 101)
    await Promise.all([a.end(), c.end()])

    ;[b, c] = await Promise.all([start(t, partitioned, { directory: b.directory }), start(t, partitioned, { directory: old })])
    await ready(b, c)
    await counter(b, 'same').call('get', undefined, PATIENT)
    t.equal(await counter(b, 'x').call('add', 5, PATIENT), 6)
    a = await start(t, partitioned, { directory: a.directory })
    await until(() => /has kept actor state that the mesh may have lost in .*set-aside/.test(b.mesh.problems().join()), 'it is reported')
    const aside = join(a.directory, 'set-aside')
    const [file] = readdirSync(aside)
    const kept = (await Array.fromAsync(readExport(join(aside, file!)))).flat()
    t.same(
      kept.map(({ address, state }) => [address, (state as { n: number }).n]),
      [['counter/x', 101]]
    )
    rmSync(aside, { recursive: true })
    await until(() => b.mesh.problems().length === 0, 'the problem ends with the files')
  })
}

t.test('an actor in a partition that was erased after the copy does not come back', async t => {
  let [a, b, c] = await three(t, true)
  const hasRow = ({ state }: ActorNode, key: string) =>
    state
      .kv('actors')
      .keysBetween('p/', 'p0')
      .some(row => row.endsWith(`/r/${key}`))
  for (const key of ['gone', 'kept']) await counter(a, key).call('add', 1, PATIENT)
  await until(() => hasRow(c, 'gone') && hasRow(c, 'kept'), 'the third voter has both')
  const old = copyOf(t, c.directory)
  await a.runtime.administration.erase(address('counter', 'gone'))
  await until(() => ![a, b, c].some(voter => hasRow(voter, 'gone')), 'the rows are deleted')
  await c.end()
  c = await start(t, true, { directory: old })
  await until(() => !c.mesh.catchUp.isBehind(), 'the node has caught up')
  t.same([hasRow(c, 'gone'), hasRow(c, 'kept')], [false, true])
})
