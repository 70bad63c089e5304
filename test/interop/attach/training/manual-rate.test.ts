// starts processes
import { rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, until, Watch } from '../../../processes/cluster.ts'
import { distance, mesh, runAlone, script } from '../../fixtures/attach/helpers.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')

t.test('a rate that a script sets at the top of a step holds if a join interrupts that step', { skip }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const { client } = await cluster.join('a', ['--python', python])
  const [slow, out, node] = [join(cluster.folder, 'slow'), join(cluster.folder, 'run'), ['--node', join(cluster.folder, 'a')]]
  writeFileSync(slow, '')
  // After a checkpoint, the arenas hold the state from before the step's first line.
  const flags = ['--json', '--detach', '--trainers', '1..2', '--checkpoint-every', '1', '--log-every', '1', ...node]
  const { output } = await mesh(cluster, ['train', script('manual_rate.py'), ...flags, '--', slow])
  const job = /"job":"(\w+)"/.exec(output)?.[1] ?? ''
  const watch = new Watch(client, job)
  await until('a step', () => watch.step() > 0, 120_000)
  const second = await cluster.join('b', ['--python', python])
  await until('the second node to train', () => watch.events.some(e => e.type === 'metrics' && e.node === second.peer), 120_000)
  rmSync(slow)
  await watch.over
  t.match(await mesh(cluster, ['fetch', ...node, job, '--out', out]), { code: 0 })
  t.notMatch(JSON.stringify(watch.events), 'resynchronized')
  const difference = distance(out, await runAlone(python, join(cluster.folder, 'alone'), [script('manual_rate.py'), slow]))
  t.ok(difference < 1e-5, `the difference is ${difference}`)
})
