// Device groups and shards that span nodes. Each node has a network namespace of its own.
import { readFileSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import t, { type Test } from 'tap'
import { Network, networkUnavailable } from '../../hosts/index.ts'
import { Cluster, type ClusterNode, until, Watch } from '../../processes/cluster.ts'
import { distance, mesh, runAlone, script } from '../fixtures/attach/helpers.ts'
import { emulateGpus } from '../support/emulated-gpus.ts'
import { largestDifference } from '../support/parts-replica.ts'
import { findPython } from '../support/programs.ts'

const { path: python, skip: noPython } = findPython('torch')
const skip = noPython || networkUnavailable()
const TIMEOUT_MS = 300_000
const ARGS = ['--epochs', '12']
const SAMPLES = 97
t.setTimeout(12 * TIMEOUT_MS)

async function createMesh(t: Test) {
  t.setTimeout(4 * TIMEOUT_MS)
  const network = new Network(t, { sharedDisk: true })
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const start = async (name: string, flags: string[], env: Record<string, string> = {}) => {
    const host = network.addHost(name)
    const node = await cluster.join(name, ['--python', python, '--trusted-network', 'eth0', ...flags], { ...host, env })
    return { ...node, host }
  }
  const run = (command: string, ...args: string[]) => mesh(cluster, [command, '--node', join(cluster.folder, 'a'), ...args])
  return { network, cluster, start, run }
}

const logOf = (watch: Watch) => watch.events.flatMap(e => (e.type === 'log' ? e.message : [])).join('\n')

/** Trains plain.py on two nodes, of which one vanishes without closing its connections and is replaced. */
async function trainThroughChurn(
  t: Test,
  library: string,
  size: number,
  devicesOf: (folder: string) => Promise<[string[], Record<string, string>?]>
) {
  const { network, cluster, start, run } = await createMesh(t)
  const startTrainers = async (name: string) => await start(name, ...(await devicesOf(join(cluster.folder, `${name}-log`))))
  const a = await startTrainers('a')
  const [b] = await Promise.all([startTrainers('b'), start('voter', ['--cpus', '0'])])
  await cluster.members(2)
  const slow = join(cluster.folder, 'slow')
  writeFileSync(slow, '')
  const flags = ['--json', '--detach', '--checkpoint-every', '1000000', '--log-every', '1', '--trainers', `${size}..${2 * size}`]
  if (library === 'gloo') flags.push('--exchange', 'device')
  const { output } = await run('train', script('plain.py'), ...flags, '--', ...ARGS, '--slow-while', slow)
  const job = /"job":"(\w+)"/.exec(output)?.[1]
  if (job === undefined) throw new Error(output)
  const watch = new Watch(a.client, job)
  const trainersOn = async (nodes: ClusterNode[]) => (await Promise.all(nodes.map(node => node.client.status()))).flatMap(s => s.trainers)
  const trainOn = async (nodes: ClusterNode[]) => {
    const count = size * nodes.length
    const isFormed = async () =>
      watch.generations().at(-1) === count && (count === 1 || (await trainersOn(nodes)).every(({ exchange }) => exchange === library))
    await until(`a group on ${nodes.map(node => node.name)}`, isFormed, TIMEOUT_MS)
    const step = watch.step()
    await until('three steps', () => watch.step() >= step + 3, TIMEOUT_MS)
  }

  await trainOn([a, b])
  const pidsOnA = async () => (await trainersOn([a])).map(trainer => trainer.pid)
  const before = await pidsOnA()
  network.drop(b.host)
  await b.kill()
  await trainOn([a])
  await trainOn([a, await startTrainers('c')])
  t.same(await pidsOnA(), before, 'the survivors have not restarted')
  rmSync(slow)
  await watch.over
  t.match(await a.client.job(job), { state: 'done' })

  t.same(new Set([...watch.epochs().values()].map(({ committed, duplicated }) => `${committed} ${duplicated}`)), new Set([`${SAMPLES} 0`]))
  t.equal(watch.events.filter(e => e.type === 'checkpoint').length, 1, 'only the final checkpoint was written')
  t.match(logOf(watch), `${2 * size} trainers on 2 nodes sum their gradients through ${library} on the trusted network`)
  t.notMatch(logOf(watch), /resynchronized|through the host|over the mesh/)
  const out = join(cluster.folder, 'run')
  t.match(await run('fetch', job, '--out', out), { code: 0 })
  const difference = distance(out, await runAlone(python, join(cluster.folder, 'alone'), [script('plain.py'), ...ARGS]))
  t.ok(difference < 1e-5, `the difference from one process is ${difference}`)
}

t.test('two nodes sum through Gloo, lose a node and gain one, and end like one process', { skip }, async t => {
  await trainThroughChurn(t, 'gloo', 1, async () => [[]])
})

t.test('two nodes of two emulated GPUs do the same with no gradient in host memory', { skip }, async t => {
  const machines: Awaited<ReturnType<typeof emulateGpus>>[] = []
  await trainThroughChurn(t, 'nccl', 2, async folder => {
    const machine = await emulateGpus(python, folder, 2)
    machines.push(machine)
    return [['--gpus', '2'], machine.env]
  })
  const trainers = (await Promise.all(machines.map(machine => machine.costs()))).flat().filter(({ ncclBytes }) => ncclBytes > 0)
  t.equal(trainers.length, 6)
  // The smallest layer with a gradient has 34 parameters, and all have 120.
  for (const costs of trainers)
    t.ok(costs.downloadedBytes < 34 * 4 && costs.ncclBytes >= 120 * 4 && costs.waits <= 15, JSON.stringify(costs))
  t.same(
    trainers.flatMap(({ races }) => races),
    []
  )
})

t.test('a script that is sharded over two nodes resumes on one, and ends like one process', { skip }, async t => {
  const { cluster, start, run } = await createMesh(t)
  await start('a', [])
  const b = await start('b', [])
  await cluster.members(2)
  const [project, out] = [fileURLToPath(new URL('../fixtures/parts', import.meta.url)), join(cluster.folder, 'run')]
  const model = join(project, 'shard_script.py')
  const first = await run('train', model, '--project', project, '--shard', '2', '--trainers', '2', '--steps', '4', '--out', out)
  t.equal(first.code, 0, 'each node has one device, so the shards are on both', first)
  t.match(first.output, 'the 2 shards of a replica are on several nodes, and exchange on the trusted network')
  await b.kill()
  const second = await run('train', '--resume', out, '--shard', '1', '--trainers', '1', '--steps', '6')
  t.equal(second.code, 0, 'the run continues on the other node', second)
  await runAlone(python, cluster.folder, [model, 'alone.json'])
  const [actual, expected] = [join(out, 'output/result.json'), join(cluster.folder, 'alone.json')].map(path =>
    JSON.parse(readFileSync(path, 'utf8'))
  )
  const difference = largestDifference(actual, expected)
  t.ok(difference < 1e-5, `the results differ by ${difference}`)
})
