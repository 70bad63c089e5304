// starts processes
// Changes a run's data file, and follows the advice that mesh test and a resume then give.
import { readFileSync, utimesSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, ended } from '../../../processes/cluster.ts'

t.test('a changed file is named by a test and by a resume, and their advice works', { timeout: 300_000 }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  await cluster.join('a', ['--data-root', cluster.folder])
  const [data, out] = [join(cluster.folder, 'data.csv'), join(cluster.folder, 'run')]
  const write = (flip: number) => {
    const rows = Array.from({ length: 200 }, (_, i) => `${i % 20},${i},${(i + flip) % 2}`)
    writeFileSync(data, ['patient,x,label', ...rows].join('\n'))
  }
  const mesh = async (exitCode: number, ...args: string[]) => {
    const { child, output } = cluster.command([...args, '--node', join(cluster.folder, 'a')])
    await ended(child)
    t.equal(child.exitCode, exitCode, `mesh ${args[0]} exits with ${exitCode}`, { output: output() })
    return output()
  }

  write(0)
  const flags = ['--model', 'mlp?hidden=4', '--data', data, '--split-by', 'patient', '--batch', '16', '--steps', '5', '--out', out]
  t.match(await mesh(0, 'train', ...flags), /4 of the 20 groups in 'patient'/)
  utimesSync(data, 1000, 1000)
  t.notMatch(await mesh(0, 'test', out), /fingerprint/)
  const predictions = join(cluster.folder, 'predictions.csv')
  await mesh(0, 'predict', out, '--data', data, '--out', predictions)
  const ids = readFileSync(predictions, 'utf8').trim().split('\n').slice(1)
  t.same(
    ids.map(row => Number.parseInt(row, 10)),
    [...Array(200).keys()],
    'every row of a named file gets a prediction'
  )

  write(1)
  t.match(await mesh(2, 'test', out), /fingerprint .*\(data\.csv has changed\).* pass --split test/)
  t.match(await mesh(0, 'test', out, '--split', 'test'), /data\.csv has changed/)
  const resume = ['train', '--resume', out, '--epochs', '1']
  t.match(await mesh(2, ...resume), /\(data\.csv has changed\).* add --restart-epoch/)
  t.match(await mesh(0, ...resume, '--restart-epoch'), /data\.csv has changed/)
  const manifest = JSON.parse(readFileSync(join(out, 'checkpoints/00000015/manifest.json'), 'utf8'))
  t.match(manifest, { step: 15, epoch: 1, position: 0 }, 'all 10 steps of the epoch follow the first 5')
  t.match(await mesh(0, 'test', out), /had changed when the run was resumed/)
})
