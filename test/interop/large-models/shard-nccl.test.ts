// starts processes
// Two nodes on a trusted network each hold a replica of two shards, on emulated GPUs.
import { readdirSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import t from 'tap'
import { readAnySafetensors } from '../../../training/checkpoint/safetensors.ts'
import { SplitJob } from '../../faults/parts.ts'
import { Cluster, ended, until } from '../../processes/cluster.ts'
import { emulateGpus } from '../support/emulated-gpus.ts'
import { largestDifference } from '../support/parts-replica.ts'
import { findPython, runPython } from '../support/programs.ts'

const { path: python, skip } = findPython('torch')
const options = { skip, timeout: 1_200_000 }
t.setTimeout(options.timeout)

const folder = new URL('../fixtures/parts/replicas/', import.meta.url)
/** Each shard has about this many bytes of gradients. */
const SHARD_BYTES = 9000

t.test('the replicas of a sharded model sum through NCCL', { ...options }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const at = (name: string) => join(cluster.folder, name)
  const machine = await emulateGpus(python, at('log'), 4)
  for (const [name, gpus] of Object.entries({ a: '0,1', b: '2,3' })) {
    const place = { address: '127.0.0.1', enter: [], env: { ...machine.env, CUDA_VISIBLE_DEVICES: gpus, TEST_FOLDER: cluster.folder } }
    await cluster.join(name, ['--python', python, '--gpus', '2', '--trusted-network', 'lo', '--pass-env', 'TEST_FOLDER'], place)
  }
  await cluster.members(2)
  const expected = JSON.parse(await runPython(python, new URL('network.py', folder), []))
  const trainers = async () => (await Promise.all(cluster.nodes.map(node => node.client.status()))).flatMap(status => status.trainers)

  async function mesh(command: string, ...args: string[]): Promise<string> {
    const { child, output } = cluster.command([command, '--node', at('a'), ...args], {}, ['env', '-C', fileURLToPath(folder)])
    await ended(child)
    if (child.exitCode !== 0) throw new Error(output())
    return output()
  }

  async function submit(...args: string[]): Promise<SplitJob> {
    for (const name of readdirSync(at('log'))) rmSync(join(at('log'), name))
    writeFileSync(at('slow'), '')
    const output = await mesh('train', ...'--json --detach --shard 2 --checkpoint-every 1000000 --log-every 1'.split(' '), ...args)
    return new SplitJob(cluster.nodes, /"job":"(\w+)"/.exec(output)![1])
  }

  async function checkResult(test: typeof t, job: SplitJob, plain: Record<string, number[]>): Promise<void> {
    rmSync(at('slow'))
    await job.over
    const log = job.events.flatMap(event => (event.type === 'log' ? event.message : [])).join('\n')
    for (const shard of [1, 2]) test.match(log, `2 replicas of shard ${shard} sum their gradients through nccl`)
    test.notMatch(log, /over the mesh|through the host|resynchronized/)
    test.same(job.losses(), [], 'the job has not returned to a checkpoint')
    await mesh('fetch', job.job, '--out', at(job.job))
    const tensors = await readAnySafetensors(join(at(job.job), 'model.safetensors'))
    const difference = largestDifference(Object.fromEntries([...tensors].map(([name, { data }]) => [name, [...data!]])), plain)
    test.ok(difference < 1e-5, `the weights differ from a plain loop's by ${difference}`)
    test.same(
      (await machine.costs()).flatMap(({ races }) => races),
      []
    )
  }

  /** Counts the processes whose typical step copies no gradients to the host. */
  const countWithoutCopies = async () =>
    (await machine.costs()).filter(cost => cost.steps > 2 && cost.downloadedBytes < SHARD_BYTES / 10).length

  async function trainsForSomeSteps(test: typeof t, job: SplitJob): Promise<void> {
    await job.trains(4)
    const from = job.step()
    await until('five more steps', () => job.step() > from + 4, 300_000)
    test.same(
      (await trainers()).map(({ exchange }) => exchange),
      new Array(4).fill('nccl')
    )
  }

  await t.test('for a script, through the death of a part inside a sum', { ...options }, async t => {
    const job = await submit('train.py', '--trainers', '4')
    await trainsForSomeSteps(t, job)
    const before = await trainers()
    writeFileSync(at('hang'), '')
    await until('a trainer to hang inside a sum', () => readdirSync(cluster.folder).includes('hangs'), 300_000)
    await job.kill([1, 0])
    await trainsForSomeSteps(t, job)
    const after = new Set((await trainers()).map(({ pid }) => pid))
    t.same(
      before.flatMap(({ pid, part }) => (after.has(pid) ? [] : [part!.replica, part!.index])),
      [1, 0],
      'no other trainer has restarted'
    )
    await checkResult(t, job, expected.script)
    t.equal(await countWithoutCopies(), 5)
  })

  await t.test('for a model file, through the death of a node', { ...options }, async t => {
    const job = await submit(...'--model network.py --trainers 2..4 --global-batch 25 --epochs 40 --lr 0.05 --clip-norm 0.2'.split(' '))
    await trainsForSomeSteps(t, job)
    // Each step ends an epoch, for which the other replica downloads its state.
    t.equal(await countWithoutCopies(), 2)
    await job.killNode(cluster.nodes[1])
    await checkResult(t, job, expected.file)
  })
})
