// starts processes
import { rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { SplitJob } from '../faults/parts.ts'
import { Cluster } from '../processes/cluster.ts'
import { distance, mesh, runAlone, script } from './attach/helpers.ts'
import { findPython } from './programs.ts'

const { path: python, skip } = findPython('torch')
t.setTimeout(1_200_000)

t.test('a sharded script on two replicas survives the death of a part without a checkpoint', { skip }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const node = await cluster.join('a', ['--cpus', '4', '--python', python])
  const [slow, onNode] = [join(cluster.folder, 'slow'), ['--node', join(cluster.folder, 'a')]]
  // A slow step takes at least a second, so the job outlasts the waits.
  const args = ['--epochs', '24']
  const alone = runAlone(python, join(cluster.folder, 'alone'), [script('one_cycle.py'), ...args])

  writeFileSync(slow, '')
  const flags = ['--shard', '2', '--trainers', '2..4', '--checkpoint-every', '1000000', '--log-every', '1']
  const { output } = await mesh(cluster, [
    'train',
    script('one_cycle.py'),
    '--json',
    '--detach',
    ...onNode,
    ...flags,
    '--',
    ...args,
    '--slow-while',
    slow
  ])
  const id = /"job":"(\w+)"/.exec(output)?.[1]
  if (id === undefined) throw new Error(output)
  const job = new SplitJob([node], id)
  await job.trains(4)
  await job.kill([0, 0])
  await job.trains(4)
  rmSync(slow)
  await job.over
  t.match(await node.client.job(id), { state: 'done' })
  t.same(job.losses(), [], 'the job has not returned to a checkpoint')
  t.notMatch(JSON.stringify(job.events), 'resynchronized')
  const out = join(cluster.folder, 'run')
  t.match(await mesh(cluster, ['fetch', ...onNode, id, '--out', out]), { code: 0 })
  const difference = distance(out, await alone)
  t.ok(difference < 1e-5, `the weights differ by ${difference}`)
})
