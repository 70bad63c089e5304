// starts processes
import { existsSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { BACKGROUND_BATCH_TIME_MS, Cluster, ended, jsonLines, until } from '../../../processes/cluster.ts'
import { call } from '../../../web/client.ts'

const small = { model: 'mlp?hidden=16', data: 'digits?train=200&test=50', batch: 8, lr: 0.002 }

t.test('mesh ui runs commands, and keeps a job in view when its node is killed', async t => {
  const cluster = await Cluster.create(t)
  // Commands find only the nodes whose state folders are in the default place.
  const a = await cluster.join('gradmesh/a')
  const b = await cluster.join('gradmesh/b', ['--http', '0'])
  await cluster.members(2)
  const serverOf = (output: () => string) => until('the server', () => jsonLines(output()).find(({ type }) => type === 'http'))
  const direct = await serverOf(b.output)
  const ui = await serverOf(cluster.command(['ui', '--json', '--port', '0', '--node', 'a']).output)
  const get = async (path: string) => (await call(ui, `/v1/${path}`)).json
  const command = async (name: string, body: object) => {
    const { text } = await call(ui, `/v1/commands/${name}`, { body })
    const records = jsonLines(text)
    t.same(records.at(-1), { type: 'exit', code: 0 }, `${name} succeeds`, { text })
    return records.at(-2)
  }

  const folder = (await call(ui, '/v1/folders', { body: {} })).json
  const cwd = folder.path
  const trained = await command('train', { options: { ...small, epochs: 1, trainers: 1, out: 'run' }, cwd })
  t.ok(existsSync(join(cwd, 'run', 'model.onnx')))
  const tested = await command('test', { arguments: ['run'], options: { data: small.data, trainers: 1 }, cwd })
  t.equal(tested.accuracy, trained.accuracy)
  t.same((await get(`jobs/${tested.job}/summary`)).test.confusion, tested.confusion)
  await command('predict', { arguments: ['run'], options: { data: small.data, trainers: 1, out: 'out.csv' }, cwd })
  t.equal((await call(ui, `/v1/folders/${folder.id}/out.csv`)).text.trim().split('\n').length, 51)
  await call(ui, `/v1/folders/${folder.id}`, { method: 'DELETE' })
  t.match(await call(direct, '/v1/commands/train', { body: { options: { ...small, epochs: 0 } } }), { status: 400, text: /--epochs/ })

  cluster.setBatchTime(BACKGROUND_BATCH_TIME_MS)
  const { job } = await command('train', { options: { ...small, epochs: 10_000, on_split: 'continue', log_every: 2, detach: true } })
  const [from, to] = [a.peer, b.peer].sort()
  t.match(await until('a link', async () => (await get('links'))[0]), { job, from, to, transport: /shm|stream/, channels: 1 })
  await a.kill()
  const summary = await until('the death to appear', async () => {
    const summary = await get(`jobs/${job}/summary`)
    return summary.timeline?.some(({ left }: { left?: string[] }) => left?.length === 1) ? summary : undefined
  })
  const active = Object.fromEntries(summary.trainers.map(({ peer, active }: { peer: string; active: boolean }) => [peer, active]))
  t.same(active, { [a.peer]: false, [b.peer]: true })
  t.equal((await get(`jobs/${job}/series?metrics=loss&by=trainer`)).series.length, 2, 'the curve of the dead trainer is kept')
})

t.test('an embedded server ends when its standard input closes', async t => {
  const cluster = await Cluster.create(t)
  // The cluster gives its commands an empty standard input.
  const { child, output } = cluster.command(['ui', '--json', '--port', '0', '--embedded', '--trainers', '1', '--until-stdin-closes'])
  await ended(child)
  t.equal(child.exitCode, 0)
  t.match(jsonLines(output()), [{ type: 'http' }])
})
