// starts processes
import { existsSync, mkdirSync, readdirSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { createRng } from '../../../../common/index.ts'
import { Cluster, ended, jsonLines, spec, until } from '../../../processes/cluster.ts'

const ROWS = 3000

t.test('a trained model is tested and applied on a mesh that loses a node', { timeout: 300_000 }, async t => {
  const cluster = await Cluster.create(t)
  const [data, nothing] = ['data', 'nothing'].map(name => join(cluster.folder, name))
  for (const folder of [data, nothing]) mkdirSync(folder)
  const random = createRng(1)
  // The classes are far apart, so that each row's prediction shows whether it belongs to its id.
  const rows = Array.from({ length: ROWS }, () => random.int(2)).map(high => [1000 + 50 * high + random.int(5), high ? 'high' : 'low'])
  const table = join(data, 'table.csv')
  writeFileSync(table, ['x,label', ...rows.slice(0, 200)].join('\n'))
  writeFileSync(join(data, 'new.csv'), ['x', ...rows.map(([x]) => x)].join('\n'))

  const first = await cluster.join('first', ['--data-root', data])
  const training = spec({ data: `${table}?test-fraction=0.25`, batch: 50, epochs: 6, lr: 0.2 })
  const { job: model } = await first.client.submit(training)
  const others = await Promise.all(['second', 'third'].map(name => cluster.join(name, ['--data-root', nothing, '--label', 'new=1'])))
  const trained = await until('the model', async () => (await first.client.jobs()).find(job => job.state === 'done'))
  await cluster.members(3)
  const start = (...args: string[]) => cluster.command([...args, '--json', '--node', join(cluster.folder, 'first')])
  const outcome = async ({ child, output }: ReturnType<typeof start>) => {
    await ended(child)
    return { code: child.exitCode, lines: jsonLines(output()) }
  }

  const report = (await outcome(start('test', model, '--share-data', '--trainers', '1', '--where', 'new=1'))).lines.at(-1)
  t.match(report, { type: 'test', samples: 50, accuracy: trained.accuracy }, 'another node reproduces the accuracy of training')
  t.ok(Math.abs(report.loss - trained.loss!) < 1e-5, 'and its loss')

  const out = join(cluster.folder, 'out', 'predictions.csv')
  const predicting = start('predict', model, '--data', join(data, 'new.csv'), '--share-data', '--batch', '4', '--out', out)
  const { job } = await until('the submission', () => jsonLines(predicting.output()).find(line => line.type === 'submitted'))
  const [victim] = others
  await until('the node to be computing', async () => {
    const { trainers } = await victim.client.status()
    const parts = join(cluster.folder, victim.name, 'jobs', job, 'parts')
    return trainers.some(worker => worker.job === job && worker.state === 'running' && worker.step > 0) && existsSync(parts)
  })
  await victim.kill()
  t.notOk(existsSync(out), 'the job had not ended when the node was killed')
  const { code, lines } = await outcome(predicting)
  t.equal(code, 0, code === 0 ? 'the command succeeds' : JSON.stringify(lines))
  const written = readFileSync(out, 'utf8')
  const predictions = written.trimEnd().split('\n').slice(1)
  t.same(
    predictions.map(line => line.split(',', 2).join()),
    rows.map(([, label], id) => `${id},${label}`),
    'each input appears exactly once, in order'
  )
  t.same(readdirSync(join(out, '..')), ['predictions.csv'])

  const again = join(cluster.folder, 'again.csv')
  await ended(cluster.command(['fetch', job, '--out', again, '--node', join(cluster.folder, 'third')]).child)
  t.equal(readFileSync(again, 'utf8').split('\n').length, ROWS + 2, 'another node can fetch the results')
  t.match(await first.client.job(job), { kind: 'inference', state: 'done', samples: ROWS })
})
