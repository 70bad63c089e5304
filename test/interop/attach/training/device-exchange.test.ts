import { existsSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import t, { type Test } from 'tap'
import { Cluster, type ClusterNode, until, Watch } from '../../../processes/cluster.ts'
import { distance, mesh, runAlone, script } from '../../fixtures/attach/helpers.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const TIMEOUT_MS = 240_000
const PACED = fileURLToPath(new URL('../../fixtures/pytorch-engine/paced.py', import.meta.url))
const EPOCHS = 40
const SAMPLES = 97
t.setTimeout(12 * TIMEOUT_MS)

/** Starts two nodes with two trainers each, and a third one that only votes, so that the job continues when one of them dies. */
async function twoNodes(t: Test, flags: string[]) {
  t.setTimeout(4 * TIMEOUT_MS)
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const machine = (name: string) => ({
    address: '127.0.0.1',
    enter: [],
    env: { GRADMESH_TEST_FOLDER: cluster.folder, GRADMESH_TEST_NODE: name }
  })
  const start = (name: string, cpus = 2) => cluster.join(name, ['--python', python, '--cpus', String(cpus), ...flags], machine(name))
  const a = await start('a')
  const [b] = await Promise.all([start('b'), start('voter', 0)])
  await until('all nodes', async () => (await a.client.status()).members.filter(m => m.devices.length > 0).length >= 2)
  const slow = join(cluster.folder, 'slow')
  const node = ['--node', join(cluster.folder, 'a')]
  const submit = async (args: string[]) => {
    const { output } = await mesh(cluster, ['train', '--json', '--detach', '--checkpoint-every', '1000000', ...node, ...args])
    const job = /"job":"(\w+)"/.exec(output)?.[1] ?? ''
    if (job === '') throw new Error(output)
    return { job, watch: new Watch(a.client, job) }
  }
  const fetch = async ({ job, watch }: { job: string; watch: Watch }) => {
    await watch.over
    const status = await a.client.job(job)
    t.equal(status.state, 'done', status.message)
    const out = join(cluster.folder, job)
    t.match(await mesh(cluster, ['fetch', ...node, job, '--out', out]), { code: 0 })
    return out
  }
  return { cluster, a, b, start, slow, node, submit, fetch }
}

/** Waits until exactly these nodes take steps, each with a device group of two trainers. */
async function trainOn(watch: Watch, nodes: ClusterNode[]): Promise<void> {
  const paths = async () => (await Promise.all(nodes.map(node => node.client.status()))).flatMap(s => s.trainers.map(x => x.exchange))
  const isFormed = async () => watch.generations().at(-1) === 2 * nodes.length && (await paths()).every(path => path === 'gloo')
  await until(`groups on ${nodes.map(node => node.name)}`, isFormed, TIMEOUT_MS)
  const step = watch.step()
  await until('three steps', () => watch.step() >= step + 3, TIMEOUT_MS)
}

function checkEvents(t: Test, watch: Watch): void {
  t.same(
    [...watch.epochs().values()],
    Array.from({ length: EPOCHS }, () => ({ committed: SAMPLES, duplicated: 0 }))
  )
  t.equal(watch.events.filter(e => e.type === 'checkpoint').length, 1, 'only the final checkpoint was written')
  const log = logOf(watch)
  t.match(log, '2 trainers sum their gradients through gloo, and each exchanges its slice with the other nodes')
  t.notMatch(log, /resynchronized|through the host/)
}

function weightsIn(folder: string): Float32Array {
  const file = readFileSync(join(folder, 'model.safetensors'))
  return new Float32Array(Uint8Array.from(file.subarray(8 + file.readUInt32LE(0))).buffer)
}

function checkClose(t: Test, actual: Float32Array, expected: Float32Array, bound = 1e-5): void {
  t.equal(actual.length, expected.length)
  const difference = Math.max(...actual.map((value, i) => Math.abs(value - expected[i]!)))
  t.ok(difference < bound, `the difference is ${difference}`)
}

const logOf = (watch: Watch) => watch.events.flatMap(e => (e.type === 'log' ? e.message : [])).join('\n')

t.test('two nodes of two trainers exchange on two levels through kills and a join, and end like one process', { skip }, async t => {
  const { cluster, a, b, start, slow, node, submit, fetch } = await twoNodes(t, ['--fabric', 'stream'])
  const settings = ['--model', `${PACED}:build`, '--data', 'python:train_dataset', '--global-batch', '8', '--epochs', String(EPOCHS)]
  settings.push('--optimizer', 'adamw', '--lr', '0.003', '--clip-norm', '1', '--log-every', '1')
  writeFileSync(slow, '')
  const run = await submit([...settings, '--exchange', 'device', '--stages', '5', '--trainers', '2..4'])
  const { watch } = run
  /** Returns the bytes that one of a's trainers has downloaded in its latest step. */
  const downloaded = () => {
    const metrics = watch.events.flatMap(e => (e.type === 'metrics' && e.node === a.peer ? e : []))
    const [before, last] = metrics.filter(e => e.trainer === metrics.at(-1)!.trainer).slice(-2)
    return last!.bytesFromDevice! - before!.bytesFromDevice!
  }
  await trainOn(watch, [a, b])
  // The model has 494 parameters, 8 running statistics and 8 counts of usage.
  // Each of the 6 buckets may have a remainder of one float, which goes to the second trainer.
  t.ok(Math.abs(downloaded() / 4 - 255) <= 3, `a trainer downloads only its half of the gradients, ${downloaded()} bytes`)
  t.match((await mesh(cluster, ['status', ...node])).output, /EXCHANGE[\s\S]*gloo/)

  const pidsOn = async ({ client }: ClusterNode) => (await client.status()).trainers.map(trainer => trainer.pid)
  const [onA, onB] = await Promise.all([a, b].map(pidsOn))
  writeFileSync(join(cluster.folder, 'die-b'), '')
  await until("both of b's trainers to restart", async () => (await pidsOn(b)).every(pid => !onB!.includes(pid)), TIMEOUT_MS)
  await until('a smaller generation', () => watch.generations().at(-1)! < 4)
  await trainOn(watch, [a, b])

  await b.kill()
  await trainOn(watch, [a])
  t.equal(downloaded(), 0, 'on one node, no gradient passes through the host')
  await until('a sum during a backward pass', () => existsSync(join(cluster.folder, 'overlapped-all_reduce')), TIMEOUT_MS)
  await trainOn(watch, [a, await start('c')])
  t.same(await pidsOn(a), onA, 'changes on other nodes restart no trainer')
  rmSync(slow)
  const trained = weightsIn(await fetch(run))
  checkEvents(t, watch)

  const alone = weightsIn(await fetch(await submit([...settings, '--trainers', '1'])))
  checkClose(t, trained, alone)
})

t.test('a script exchanges on two levels through a kill and a join, and ends like plain Python', { skip }, async t => {
  const { cluster, a, b, start, slow, submit, fetch } = await twoNodes(t, [])
  const args = ['--epochs', String(EPOCHS)]
  writeFileSync(slow, '')
  const flags = ['--exchange', 'device', '--trainers', '2..4', '--log-every', '1']
  const run = await submit([script('plain.py'), ...flags, '--', ...args, '--slow-while', slow])
  await trainOn(run.watch, [a, b])
  await b.kill()
  await trainOn(run.watch, [a])
  await trainOn(run.watch, [a, await start('c')])
  rmSync(slow)
  const out = await fetch(run)
  checkEvents(t, run.watch)
  const difference = distance(out, await runAlone(python, join(cluster.folder, 'alone'), [script('plain.py'), ...args]))
  t.ok(difference < 1e-5, `the difference is ${difference}`)
})

t.test('buckets survive micro-batches, overflows, a full device and a script that takes them back', { skip }, async t => {
  const { cluster, slow, submit, fetch } = await twoNodes(t, [])
  const inBuckets = ['--exchange', 'device', '--stages', '5', '--trainers', '4']
  const marker = join(cluster.folder, 'overlapped-script')
  const revised = await submit([script('revised.py'), ...inBuckets, '--', marker])
  const out = await fetch(revised)
  t.ok(existsSync(marker), "a sum has started during the script's backward pass")
  t.match(logOf(revised.watch), 'does not overlap the backward pass, because the script changes them')
  const difference = distance(out, await runAlone(python, join(cluster.folder, 'alone'), [script('revised.py'), marker]))
  t.ok(difference < 1e-5, `the difference is ${difference}`)

  const settings = ['--model', `${PACED}:without_mean`, '--data', 'python:train_dataset', '--global-batch', '16', '--epochs', '3']
  settings.push('--accumulate', '2', '--lr', '0.1', '--log-every', '1')
  writeFileSync(slow, '')
  const full = await submit([...settings, ...inBuckets])
  await until('a sum during a backward pass', () => existsSync(join(cluster.folder, 'overlapped-reduce')), TIMEOUT_MS)
  writeFileSync(join(cluster.folder, 'full'), '')
  rmSync(slow)
  const trained = weightsIn(await fetch(full))
  t.notOk(existsSync(join(cluster.folder, 'full')), 'a backward pass has run out of memory')
  t.notMatch(logOf(full.watch), 'the exchange on the devices failed')
  checkClose(t, trained, weightsIn(await fetch(await submit([...settings, '--trainers', '1']))))

  // One sample overflows in float16, so one trainer sends infinities in each epoch.
  const half = [...settings, '--precision', 'fp16']
  const runs = []
  for (const flags of [inBuckets, ['--exchange', 'host', '--trainers', '4']]) {
    const run = await submit([...half, ...flags])
    const weights = weightsIn(await fetch(run))
    runs.push({ weights, skipped: Math.max(...run.watch.events.map(e => (e.type === 'metrics' ? (e.skippedSteps ?? 0) : 0))) })
  }
  for (const { skipped } of runs) t.equal(skipped, 3)
  // Sums in another order can round a weight to the next float16 value.
  checkClose(t, runs[0]!.weights, runs[1]!.weights, 1e-3)
})
