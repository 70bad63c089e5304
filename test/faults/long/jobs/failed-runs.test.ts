// starts processes
// A run that cannot produce a usable model fails at once, keeps its good checkpoints, and prints a command that resumes from them.
import { existsSync, readdirSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { sampleOrder } from '../../../../datasets/index.ts'
import { readSafetensors } from '../../../../training/index.ts'
import { Cluster, ended, jsonLines, until } from '../../../processes/cluster.ts'
import { type DataOptions, lineData, lineModel, NAN_INPUT, tableModel, tokenData } from '../../../training/model/faulty.ts'

t.setTimeout(600_000)

async function mesh(cluster: Cluster, ...args: string[]): Promise<{ code: number | null; output: string }> {
  const { child, output } = cluster.command(args)
  await until(`mesh ${args.join(' ')} to end`, () => (child.exitCode === null ? undefined : true))
  await ended(child)
  return { code: child.exitCode, output: output() }
}

/** The flags that train the line model with plain SGD. */
function line({ folder }: Cluster, data: DataOptions): string[] {
  return ['--model', lineModel(folder), '--data', lineData(folder, data), '--loss', 'mse', '--momentum', '0', '--batch', '2']
}

/** The sample at a position of the first epoch, with the default seed. */
function sampleAt(position: number, count: number): number {
  return sampleOrder(count, 1, 0)[position]!
}

/** Checks that a run folder has only finite checkpoints and no model. Returns the path of the newest checkpoint, if any. */
async function checkFailedFolder(t: Test, out: string): Promise<string | undefined> {
  const checkpoints = existsSync(join(out, 'checkpoints')) ? readdirSync(join(out, 'checkpoints')).toSorted() : []
  for (const name of checkpoints) {
    const { tensors } = await readSafetensors(join(out, 'checkpoints', name, 'state.safetensors'))
    t.ok(
      [...tensors.values()].every(({ data }) => data.every(Number.isFinite)),
      `checkpoint ${name} is finite`
    )
  }
  t.notOk(existsSync(join(out, 'model.onnx')))
  return checkpoints.map(name => join(out, 'checkpoints', name)).at(-1)
}

function finalLoss(out: string): number {
  return jsonLines(readFileSync(join(out, 'metrics.jsonl'), 'utf8')).findLast(event => event.type === 'evaluation').loss
}

for (const strategy of ['allreduce', 'local-sgd', 'gossip', 'downpour']) {
  t.test(`${strategy}: a NaN loss fails the run in its first epoch`, async t => {
    const cluster = await Cluster.create(t, { fullSpeed: true })
    const out = join(cluster.folder, 'out')
    const flags = line(cluster, { train: 400, test: 4, bad: { split: 'train', id: sampleAt(300, 400), value: NAN_INPUT } })
    const more = ['--strategy', strategy, '--trainers', '2', '--epochs', '1000', '--checkpoint-every', '8', '--out', out]
    const { code, output } = await mesh(cluster, 'train', ...flags, ...more)
    t.equal(code, 1, output)
    const [, step] = /error: job \w+ failed: training diverged at step (\d+): /.exec(output) ?? []
    t.ok(Number(step) <= 200, `step ${step} is in the first epoch`)
    t.notMatch(output, /ended \(/)
    // An asynchronous trainer can reach the bad sample before the other one has written a checkpoint.
    const last = await checkFailedFolder(t, out)
    if (last === undefined && ['gossip', 'downpour'].includes(strategy)) t.match(output, 'there is no checkpoint to resume from')
    else t.match(output, `the last good checkpoint is ${last}; `)
  })
}

t.test('the printed command resumes a run that diverged, and so does an earlier checkpoint', async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const [out, branch] = ['out', 'branch'].map(name => join(cluster.folder, name)) as [string, string]
  const flags = [...line(cluster, { train: 200, test: 4 }), '--trainers', '2', '--lr', '1.5', '--checkpoint-every', '2']
  const failed = await mesh(cluster, 'train', ...flags, '--steps', '40', '--embedded', '--out', out)
  t.equal(failed.code, 1, failed.output)
  const last = await checkFailedFolder(t, out)
  const [, command = ''] = /resume from it with: (?:npx )?mesh (.*)/.exec(failed.output) ?? []
  t.equal(command, `train --resume ${out} --embedded --lr 0.15`)
  const resumed = await mesh(cluster, ...command.split(' '))
  t.equal(resumed.code, 0, resumed.output)
  t.equal(JSON.parse(readFileSync(join(out, 'config.json'), 'utf8')).resumed, last)
  t.ok(finalLoss(out) < 1e-3)

  const first = join(out, 'checkpoints', '00000002')
  const branched = await mesh(cluster, 'train', '--resume', first, '--steps', '4', '--out', branch)
  t.equal(branched.code, 0, branched.output)
  t.same(readdirSync(join(branch, 'checkpoints')), ['00000004'])

  const manifest = join(branch, 'checkpoints', '00000004', 'manifest.json')
  writeFileSync(manifest, readFileSync(manifest, 'utf8').replace('gradmesh-checkpoint/1', 'gradmesh-checkpoint/99'))
  t.match(await mesh(cluster, 'train', '--resume', branch), { code: 2, output: /gradmesh-checkpoint\/99/ })
})

t.test('a growing loss gives a warning, and resuming does not raise the limit for divergence', async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const out = join(cluster.folder, 'out')
  const flags = [...line(cluster, { train: 200, test: 4 }), '--trainers', '1', '--lr', '1.5', '--checkpoint-every', '1']
  const first = await mesh(cluster, 'train', ...flags, '--evaluate-every', '1', '--steps', '40', '--out', out)
  t.match(first.output, /the run may be diverging/)
  const last = await checkFailedFolder(t, out)
  const second = await mesh(cluster, 'train', '--resume', out, '--json')
  t.equal(second.code, 1, second.output)
  t.equal(await checkFailedFolder(t, out), last, 'no worse checkpoint is written')
  const result = jsonLines(second.output).find(event => event.type === 'result')
  t.ok(result.step > Number(last.slice(-8)), `the job reports the step ${result.step} at which it failed`)
})

t.test('a detached job on two nodes fails, and the commands in its message resume it', async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const a = await cluster.join('a')
  const b = await cluster.join('b')
  await cluster.members(2)
  const at = (name: string) => ['--node', join(cluster.folder, name)]
  const flags = [...line(cluster, { train: 200, test: 4 }), '--trainers', '2', '--lr', '1.5', '--checkpoint-every', '2', '--steps', '40']
  const { job } = jsonLines((await mesh(cluster, 'train', ...flags, '--detach', '--json', ...at('a'))).output).find(r => r.job)
  const status = await until('the job to fail', async () => (await b.client.jobs()).find(s => s.job === job && s.state === 'failed'))
  t.equal(status.checkpoint, '00000006')
  t.match(status.message, `00000006; resume from it with: mesh fetch ${job} --out runs/${job} && mesh train --resume runs/${job} --lr 0.15`)
  await until('the trainers to stop', async () => (await a.client.status()).trainers.length === 0 || undefined)
  const out = join(cluster.folder, 'out')
  t.match(await mesh(cluster, 'fetch', job, '--out', out, ...at('b')), { code: 0, output: /has no model because it failed/ })
  const resumed = await mesh(cluster, 'train', '--resume', out, '--lr', '0.15', ...at('b'))
  t.equal(resumed.code, 0, resumed.output)
  t.ok(finalLoss(out) < 1e-3)
})

for (const strategy of ['allreduce', 'local-sgd']) {
  t.test(`${strategy}: robust aggregation outvotes a trainer whose loss is NaN`, async t => {
    const cluster = await Cluster.create(t, { fullSpeed: true })
    const out = join(cluster.folder, 'out')
    const flags = line(cluster, { train: 120, test: 4, bad: { split: 'train', id: 100, value: NAN_INPUT } })
    const more = ['--strategy', strategy, '--aggregate', 'median', '--trainers', '3', '--lr', '0.1', '--momentum', '0.5', '--out', out]
    if (strategy === 'local-sgd') more.push('--strategy-option', 'h=8')
    const { code, output } = await mesh(cluster, 'train', ...flags, ...more)
    t.equal(code, 0, output)
    t.ok(finalLoss(out) < 1e-3)
  })
}

for (const [strategy, split] of [
  ['allreduce', 'train'],
  ['gossip', 'train'],
  ['allreduce', 'test']
] as const) {
  t.test(`${strategy}: a bad token late in the ${split} set fails the job without a restart`, async t => {
    const cluster = await Cluster.create(t, { fullSpeed: true })
    const data = tokenData(cluster.folder, { train: 200, test: 200, bad: { split, id: 150, value: 77 } })
    const flags = ['--model', tableModel(cluster.folder), '--data', data, '--batch', '4', '--trainers', '2', '--strategy', strategy]
    const { code, output } = await mesh(cluster, 'train', ...flags, '--out', join(cluster.folder, 'out'))
    t.equal(code, 1, output)
    t.match(output, /error: job \w+ failed: the model cannot process .*index 77 is out of range for a table of 10 entries/)
    t.notMatch(output, /ended \(|onnxruntime|Non-zero|::|\.cc|\.h:/)
  })
}

t.test('mesh compare counts a run that diverged, real or simulated', async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const flags = ['--strategy', 'allreduce', '--strategy', 'gossip', '--model', 'mlp?hidden=8', '--data', 'digits?train=256&test=16']
  for (const mode of [[], ['--real']]) {
    const out = join(cluster.folder, `out${mode}`)
    const more = ['--trainers', '2', '--samples', '512', '--seeds', '1', '--lr', '1000000', '--out', out]
    const { code, output } = await mesh(cluster, 'compare', '--no-baselines', ...flags, ...more, ...mode)
    t.equal(code, 0, output)
    t.equal(output.match(/: diverged$/gm)?.length, 2, output)
  }
})
