// starts processes
// Runs the command with an embedded mesh, as a new user would.
import { existsSync, mkdirSync, mkdtempSync, readFileSync, rmSync, utimesSync } from 'node:fs'
import { readdir, readFile } from 'node:fs/promises'
import { hostname } from 'node:os'
import { join } from 'node:path'
import t from 'tap'
import { openDataset } from '../../../../datasets/index.ts'
import { openState } from '../../../../mesh/index.ts'
import * as ort from '../../../../training/platform/onnx-runtime.ts'
import { Cluster, ended, jsonLines, until } from '../../../processes/cluster.ts'
import { embedded, train } from '../../../processes/embedded.ts'

const MODEL = 'mlp?hidden=16'
const small = ['--model', MODEL, '--data', 'digits?train=640&test=200', '--trainers', '2', '--batch', '16', '--seed', '1']

/** Returns the process ids of an embedded mesh's trainers, which are the command's children. */
async function childrenOf(pid: number): Promise<number[]> {
  const found: number[] = []
  for (const task of await readdir(`/proc/${pid}/task`).catch(() => [])) {
    const text = await readFile(`/proc/${pid}/task/${task}/children`, 'utf8').catch(() => '')
    for (const word of text.split(' ')) if (word.trim() !== '') found.push(Number(word))
  }
  return found
}

/** Returns whether a process is running. One that has exited may remain as a zombie until it is reaped. */
function alive(pid: number): boolean {
  try {
    return !/\) [ZX] /.test(readFileSync(`/proc/${pid}/stat`, 'latin1'))
  } catch {
    return false
  }
}

t.test('a run writes its configuration, metrics, checkpoints and a model with the reported accuracy', async t => {
  const cluster = await Cluster.create(t)
  const out = join(cluster.folder, 'out')
  mkdirSync(join(cluster.folder, 'gradmesh'))
  // These belong to embedded meshes that started two minutes ago. One was killed, and one is still running.
  const [dead, held] = [1, 2].map(() => openState(mkdtempSync(join(cluster.folder, 'gradmesh', `embedded-mesh-${hostname()}-`))))
  dead!.close()
  t.teardown(() => {
    held!.close()
    rmSync(held!.directory, { recursive: true })
  })
  for (const { directory } of [dead!, held!]) utimesSync(directory, new Date(), new Date(Date.now() - 120_000))
  const run = cluster.command(['train', ...small, '--model', 'lenet', '--epochs', '2', '--log-every', '1', '--out', out])
  await ended(run.child)
  t.equal(run.child.exitCode, 0, run.output().slice(-1000))
  await until('what the killed one left to be gone', () => !existsSync(dead!.directory) || undefined)
  t.ok(existsSync(held!.directory))
  const reported = Number([...run.output().matchAll(/test accuracy ([\d.]+) ?%/g)].at(-1)?.[1])
  t.ok(reported > 0, run.output().slice(-300))
  t.match(JSON.parse(await readFile(join(out, 'config.json'), 'utf8')), { spec: { model: 'lenet', trainers: 2, seed: 1 } })
  const lines = (await readFile(join(out, 'metrics.jsonl'), 'utf8'))
    .trim()
    .split('\n')
    .map(l => JSON.parse(l))
  const steps = lines.filter(l => l.type === 'metrics')
  t.equal(new Set(steps.map(l => l.step)).size, 40)
  t.equal(new Set(steps.map(l => l.trainer)).size, 2)
  t.match(steps[0], {
    loss: Number,
    samples: Number,
    samplesPerSecond: Number,
    bytesSent: Number,
    computeMs: Number,
    exchangeMs: Number,
    epoch: 0
  })
  t.same((await readdir(join(out, 'checkpoints'))).sort(), ['00000020', '00000040'])

  const { test, shape } = await openDataset('digits?train=640&test=200')
  const session = await ort.InferenceSession.create(await readFile(join(out, 'model.onnx')))
  const data = new Float32Array(test.count * shape.reduce((a, b) => a * b))
  const labels = new Int32Array(test.count)
  test.read(
    Array.from({ length: test.count }, (_, i) => i),
    data,
    labels
  )
  const outputs = await session.run({ [session.inputNames[0]!]: new ort.Tensor('float32', data, [test.count, ...shape]) })
  const scores = outputs[session.outputNames[0]!]!.data as Float32Array
  let correct = 0
  for (let i = 0; i < test.count; i++) {
    const row = scores.subarray(i * 10, (i + 1) * 10)
    if (row.indexOf(Math.max(...row)) === labels[i]) correct++
  }
  t.equal(correct, Math.round((reported / 100) * test.count), 'onnxruntime finds the reported accuracy')
})

t.test('a killed command takes its trainers down with it', async t => {
  const cluster = await Cluster.create(t)
  const run = cluster.command(['train', ...small, '--epochs', '1000', '--out', join(cluster.folder, 'out')])
  await until('steps', () => (/step \d/.test(run.output()) ? true : undefined))
  const trainers = await childrenOf(run.child.pid!)
  t.equal(trainers.length, 2)
  const killed = performance.now()
  run.child.kill('SIGKILL')
  // The design limit is one second. A busy machine may take longer, but must not hang.
  await until('the trainers to be gone', () => (trainers.some(alive) ? undefined : true), 10_000)
  t.comment(`the trainers were gone ${Math.round(performance.now() - killed)} ms after the command was killed`)
})

t.test('a killed trainer is restarted and rejoins, and closing the terminal leaves a checkpoint', async t => {
  const cluster = await Cluster.create(t)
  const out = join(cluster.folder, 'out')
  const args = ['train', '--json', ...small, '--epochs', '1000', '--log-every', '1', '--checkpoint-every', '1000000', '--out', out]
  // A process group of its own, as a shell gives to each command.
  const run = cluster.command(args, {}, ['setsid'])
  const generations = () =>
    jsonLines(run.output())
      .filter(e => e.type === 'generation')
      .map(e => e.members.length as number)
  await until('the first generation', () => (/"type":"metrics"/.test(run.output()) ? true : undefined))
  process.kill((await childrenOf(run.child.pid!))[0]!, 'SIGKILL')
  const seen = await until('a generation of one, then of two again', () => {
    const sizes = generations()
    const one = sizes.indexOf(1)
    return one > 0 && sizes.lastIndexOf(2) > one ? sizes : undefined
  })
  t.equal(seen[0], 2)
  // The kernel and the shell each signal the whole process group, and the terminal is no longer writable.
  run.child.stdout!.destroy()
  run.child.stderr!.destroy()
  for (let i = 0; i < 2; i++) process.kill(-run.child.pid!, 'SIGHUP')
  await ended(run.child)
  t.equal((await readdir(join(out, 'checkpoints'))).length, 1)
})

t.test(
  'Ctrl-C saves a checkpoint, prints how to resume and exits with 130, and the resumed run ends like an uninterrupted one',
  async t => {
    const cluster = await Cluster.create(t)
    const out = join(cluster.folder, 'out')
    // The job outlasts the test, and is interrupted at an arbitrary step.
    const run = cluster.command(['train', ...small, '--epochs', '1000', '--log-every', '1', '--out', out])
    await until('steps', () => (/step \d/.test(run.output()) ? true : undefined))
    run.child.kill('SIGINT')
    await ended(run.child)
    t.equal(run.child.exitCode, 130, run.output().slice(-1000))
    t.match(run.output(), /mesh train --resume/)

    const config = await readFile(join(out, 'config.json'), 'utf8')
    const refused = cluster.command(['train', '--resume', out, '--optimizer', 'adam'])
    await ended(refused.child)
    t.equal(refused.child.exitCode, 2)
    t.match(refused.output(), /^error: .*momentum \(sgd\).*mean, square, step \(adam\).*\n$/)
    t.equal(await readFile(join(out, 'config.json'), 'utf8'), config, 'the run is as it was')

    const stopped = Number((await readdir(join(out, 'checkpoints'))).sort().at(-1))
    const epochs = Math.floor(stopped / 20) + 1
    const resumed = cluster.command(['train', '--resume', out, '--epochs', String(epochs)])
    await ended(resumed.child)
    t.equal(resumed.child.exitCode, 0, resumed.output().slice(-1000))
    t.notMatch(resumed.output(), /waits for/, 'it begins at once')

    const straight = cluster.command(['train', ...small, '--epochs', String(epochs), '--out', join(cluster.folder, 'straight')])
    await ended(straight.child)
    const state = (folder: string) => readFile(join(folder, 'checkpoints', String(epochs * 20).padStart(8, '0'), 'state.safetensors'))
    t.ok((await state(out)).equals(await state(join(cluster.folder, 'straight'))), 'the same parameters and momentum, bit for bit')
  }
)

for (const strategy of ['allreduce', 'gossip']) {
  t.test(`${strategy}: if the only trainer is killed, the job resumes from its last checkpoint`, async t => {
    const cluster = await Cluster.create(t)
    const args = ['--model', MODEL, '--data', 'digits?train=1600&test=20', '--trainers', '1', '--batch', '16', '--epochs', '1000']
    const run = cluster.command([
      'train',
      '--json',
      ...args,
      '--strategy',
      strategy,
      ...['--log-every', '1', '--checkpoint-every', '12', '--evaluate-every', '5'],
      '--out',
      join(cluster.folder, 'out')
    ])
    const events = () => jsonLines(run.output())
    const first = await until('a checkpoint', () => events().find(e => e.type === 'checkpoint'))
    t.ok(first.step >= 12 && first.step < 100, `a checkpoint within the epoch of 100 steps: ${first.step}`)
    t.equal(events().find(e => e.type === 'evaluation')?.step, 5, 'the model was scored before it')
    process.kill((await childrenOf(run.child.pid!))[0]!, 'SIGKILL')
    const before = new Set(events().flatMap(e => (e.type === 'metrics' ? [e.trainer] : [])))
    const next = await until('the new trainer', () => events().find(e => e.type === 'metrics' && !before.has(e.trainer)))
    t.ok(next.step > first.step, `it resumed at step ${next.step}, after the checkpoint of step ${first.step}`)
    run.child.kill('SIGINT')
    await ended(run.child)
    t.equal(run.child.exitCode, 130)
  })
}

t.test('runs that end before their first report is due still report their results', async t => {
  const node = await embedded(t, 2)
  for (const strategy of ['allreduce', 'gossip']) {
    const { events } = await train(node, {
      model: MODEL,
      data: 'digits?train=200&test=20',
      strategy,
      trainers: 2,
      batch: 16,
      logEvery: 1000
    })
    t.match(
      events.find(e => e.type === 'metrics'),
      { epoch: 0, loss: Number, samplesPerSecond: Number },
      strategy
    )
  }
})
