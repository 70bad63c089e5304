import { existsSync } from 'node:fs'
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import t from 'tap'
import { Cluster, spec, until, Watch } from '../../../processes/cluster.ts'
import { isRunning } from '../../../processes/liveness.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch', 'transformers')

t.test('a Hugging Face GPT-2 trains on three nodes through a kill and a join', { skip }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const env = { GRADMESH_TEST_FOLDER: cluster.folder, HF_HUB_OFFLINE: '1' }
  const start = (name: string, flags: string[], more = {}) =>
    cluster.join(name, flags, { address: '127.0.0.1', enter: [], env: { ...env, ...more } })
  const a = await start('a', ['--python', python])
  // One trainer keeps its state in memory of its own, as it would on a GPU.
  const [, c, plain] = await Promise.all([
    start('b', ['--python', python], { GRADMESH_TORCH_DEVICE: 'cpu' }),
    start('c', ['--python', python]),
    start('plain', [])
  ])
  await cluster.members(4)

  const model = `${fileURLToPath(new URL('../../fixtures/pytorch-engine/gpt2.py', import.meta.url))}:build`
  const job = spec({ model, data: 'python:train_dataset', batch: 2, lr: 0.02, optimizer: { name: 'sgd' }, epochs: 1, logEvery: 1 })
  await t.rejects(plain.client.submit(job), /needs --python; start the nodes with mesh join --python,/)
  const submitted = await a.client.submit({ ...job, trainers: { min: 2, max: 3 } })
  t.match(submitted.warnings.join('\n'), /cannot run this job, which needs a node that was started with --python/)
  const watch = new Watch(a.client, submitted.job)
  const trainsWith = async (count: number, steps = 2): Promise<void> => {
    await until(`a generation of ${count}`, () => watch.generations().at(-1) === count, 240_000)
    const step = watch.step()
    await until(`steps with ${count} trainers`, () => watch.step() >= step + steps)
  }
  await trainsWith(3)

  const printed = await watch.event("c's output", e => e.type === 'log' && e.node === c.peer && e.message.startsWith('python process'))
  const pid = Number(printed.type === 'log' && printed.message.split(' ').at(-1))
  t.ok(isRunning(pid))
  // A stopped process cannot notice anything by itself.
  process.kill(pid, 'SIGSTOP')
  await c.kill()
  await until("c's Python process to end", () => !isRunning(pid))
  await Promise.all([trainsWith(2), start('d', ['--python', python])])
  await trainsWith(3)
  await writeFile(join(cluster.folder, 'hurry'), '')
  await watch.over

  const status = await a.client.job(submitted.job)
  t.equal(status.state, 'done', status.message)
  t.ok(status.accuracy! > 0.8, `the model has learned to count: its accuracy is ${status.accuracy}`)
  t.same(watch.epochs().get(0), { committed: 1200, duplicated: 0 })
  t.notOk(existsSync(join(cluster.folder, 'plain', 'jobs', submitted.job, 'model')), 'the node without --python has not even got the code')
})
