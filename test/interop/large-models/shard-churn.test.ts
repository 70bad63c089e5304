// starts processes
import { rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { SplitJob } from '../../faults/parts.ts'
import { Cluster, until } from '../../processes/cluster.ts'
import { distance, errorOfLine, mesh, runAlone, script } from '../fixtures/attach/helpers.ts'
import { findPython } from '../support/programs.ts'

const { path: python, skip } = findPython('torch')
t.setTimeout(1_200_000)

// A slow step takes at least a second, so the job outlasts the waits.
const ARGS = ['--epochs', '24']

/** Trains on two replicas without checkpoints, kills a part, and returns the run folder. */
async function trainThroughKill(t: Test, strategy: string): Promise<string> {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const node = await cluster.join('a', ['--cpus', '4', '--python', python])
  const [slow, onNode] = [join(cluster.folder, 'slow'), ['--node', join(cluster.folder, 'a')]]
  writeFileSync(slow, '')
  const flags = ['--shard', '2', '--trainers', '2..4', '--strategy', strategy, '--checkpoint-every', '1000000', '--log-every', '1']
  const { output } = await mesh(cluster, [
    'train',
    script('one_cycle.py'),
    '--json',
    '--detach',
    ...onNode,
    ...flags,
    '--',
    ...ARGS,
    '--slow-while',
    slow
  ])
  const id = /"job":"(\w+)"/.exec(output)?.[1]
  if (id === undefined) throw new Error(output)
  const job = new SplitJob([node], id)
  await job.trains(4)
  // A loss during the `job.mean` after step 10 would make the job return to its start.
  await until('the second round of local steps', () => job.step() > 10, 300_000)
  await job.kill([0, 0])
  await job.trains(4)
  rmSync(slow)
  await job.over
  t.match(await node.client.job(id), { state: 'done' })
  t.same(job.losses(), [], 'the job has not returned to a checkpoint')
  t.notMatch(JSON.stringify(job.events), 'resynchronized')
  const out = join(cluster.folder, 'run')
  t.match(await mesh(cluster, ['fetch', ...onNode, id, '--out', out]), { code: 0 })
  return out
}

t.test('a sharded script on two replicas survives the death of a part without a checkpoint', { skip }, async t => {
  const alone = runAlone(python, t.testdir(), [script('one_cycle.py'), ...ARGS])
  const difference = distance(await trainThroughKill(t, 'allreduce'), await alone)
  t.ok(difference < 1e-5, `the weights differ by ${difference}`)
})

t.test('a sharded script with local steps survives it too', { skip }, async t => {
  const error = errorOfLine(await trainThroughKill(t, 'local-sgd'))
  t.ok(error < 0.01, `the weights are ${error} from the line`)
})
