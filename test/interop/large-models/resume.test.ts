// Resumes runs with their models split in other ways, and compares them with runs that were never split or interrupted.
import { existsSync, mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { fileURLToPath } from 'node:url'
import t, { type Test } from 'tap'
import { readAnySafetensors } from '../../../training/checkpoint/safetensors.ts'
import { Cluster, ended, jsonLines } from '../../processes/cluster.ts'
import { findPython, runPython } from '../support/programs.ts'

const { path: python, skip } = findPython('torch', 'transformers', 'safetensors')
const TIMEOUT_MS = 900_000
t.setTimeout(4 * TIMEOUT_MS)

const GPT2 = new URL('../fixtures/parts/resumed_gpt2.py', import.meta.url)
const TAGGER = new URL('../fixtures/parts/shard_tagger.py', import.meta.url)
const SCRIPT = new URL('../fixtures/parts/shard_script.py', import.meta.url)

/** Starts a node with four devices, and returns a function that runs `mesh train` on it. */
async function trainerOf(t: Test) {
  t.setTimeout(TIMEOUT_MS)
  const cluster = await Cluster.create(t, { fullSpeed: true })
  await cluster.join('node', ['--python', python, '--cpus', '4'])
  const train = async (flags: string, ...paths: string[]) => {
    const { child, output } = cluster.command(['train', '--json', '--node', join(cluster.folder, 'node'), ...flags.split(' '), ...paths])
    await ended(child)
    return { code: child.exitCode, output: output() }
  }
  const succeed = async (flags: string, ...paths: string[]) => {
    const { code, output } = await train(flags, ...paths)
    if (code !== 0) throw new Error(`mesh train ${flags} ended with ${code}: ${output}`)
    return jsonLines(output)
  }
  return { train, succeed, run: join(cluster.folder, 'run'), reference: join(cluster.folder, 'reference') }
}

function newestCheckpoint(run: string): string {
  return join(run, 'checkpoints', readdirSync(join(run, 'checkpoints')).sort().at(-1)!)
}

async function distance(first: string, second: string): Promise<number> {
  const [a, b] = await Promise.all([first, second].map(run => readAnySafetensors(join(run, 'model.safetensors'))))
  const differences = [...b!].flatMap(([name, { data }]) => Array.from(data!, (value, i) => Math.abs(value - a!.get(name)!.data![i]!)))
  return Math.max(...differences)
}

t.test('four shards resume as three, on one device and as two stages', { skip }, async t => {
  const { train, succeed, run, reference } = await trainerOf(t)
  const settings = '--optimizer adamw --epsilon 1e-4 --lr 0.01 --clip-norm 1 --batch 12 --seed 3'
  const model = ['--model', fileURLToPath(GPT2)]
  await succeed(`${settings} --trainers 1 --steps 11`, ...model, '--out', reference)

  const events = await succeed(`${settings} --shard 4 --trainers 4 --steps 3 --checkpoint-every 1`, ...model, '--out', run)
  const parts = [1, 2, 3, 4].map(part => `part-${part}-of-4.safetensors`)
  t.same(readdirSync(newestCheckpoint(run)).sort(), ['manifest.json', ...parts])
  t.same(
    events.flatMap(event => (event.type === 'checkpoint' ? [event.step] : [])),
    [1, 2, 3]
  )
  t.match(await train('--shard 3 --trainers 3 --steps 5 --optimizer sgd --resume', run), { code: 2, output: /keep the run's optimizer/ })

  events.push(...(await succeed('--shard 3 --trainers 3 --steps 5 --resume', run)))
  events.push(...(await succeed('--shard 1 --trainers 1 --steps 9 --resume', run)))
  t.same(readdirSync(newestCheckpoint(run)).sort(), ['manifest.json', 'state.safetensors'])
  events.push(...(await succeed('--pipeline 2 --trainers 2 --steps 11 --resume', run)))

  const epochs = events.filter(event => event.type === 'epoch').map(({ epoch, committed, duplicated }) => [epoch, committed, duplicated])
  t.same(epochs, [
    [0, 40, 0],
    [1, 40, 0]
  ])
  t.ok(existsSync(join(run, 'pretrained/model.safetensors.index.json')))
  const difference = Number(await runPython(python, GPT2, [run, reference]))
  t.ok(difference < 1e-5, `from_pretrained loads a model that differs by ${difference}`)

  rmSync(join(newestCheckpoint(run), 'part-2-of-2.safetensors'))
  t.match(await train('--steps 12 --resume', run), { code: 2, output: /part-2-of-2.safetensors is missing/ })
})

t.test("the file's own optimizer and the outer momentum of DiLoCo survive a change of the split", { skip }, async t => {
  const { succeed, run, reference } = await trainerOf(t)
  const settings = '--strategy diloco --strategy-option h=2 --lr 0.01 --batch 4 --seed 3 --trainers 1'
  const model = ['--model', fileURLToPath(TAGGER)]
  await succeed(`${settings} --steps 6`, ...model, '--out', reference)
  await succeed(`${settings} --steps 2`, ...model, '--out', run)
  await succeed('--shard 3 --trainers 3 --steps 4 --resume', run)
  await succeed('--shard 1 --trainers 1 --steps 6 --resume', run)
  const difference = await distance(run, reference)
  t.ok(difference < 1e-5, `the difference is ${difference}`)
})

t.test('a script resumes with its optimizer and its scheduler under another number of shards', { skip }, async t => {
  const { succeed, run, reference } = await trainerOf(t)
  const script = fileURLToPath(SCRIPT)
  const project = ['--project', dirname(script)]
  await succeed('--trainers 1 --steps 6', script, ...project, '--out', reference)
  await succeed('--trainers 1 --steps 2', script, ...project, '--out', run)
  await succeed('--shard 3 --trainers 3 --steps 4 --resume', run)
  await succeed('--shard 2 --trainers 2 --steps 5 --resume', run)
  await succeed('--shard 1 --trainers 1 --steps 6 --resume', run)
  const difference = await distance(run, reference)
  t.ok(difference < 1e-5, `the difference is ${difference}`)
})

t.test('a resume notices other frozen weights, with any split, and leaves the model alone', { skip }, async t => {
  const { train, succeed, run, reference: scriptRun } = await trainerOf(t)
  const common = [
    'import torch',
    'def build(): return torch.nn.Sequential(torch.nn.Linear(160, 160).requires_grad_(False), *(torch.nn.Linear(160, 160) for _ in "ab"))',
    'train_dataset = [(torch.ones(160), 1)] * 4'
  ]
  const loop = [
    'import gradmesh',
    'model = gradmesh.build(build)',
    'optimizer = torch.optim.SGD(model[1:].parameters())',
    'job = gradmesh.attach(model, optimizer)',
    'loader = torch.utils.data.DataLoader(train_dataset, 4)',
    'for epoch in job.epochs(9):',
    '    for step in job.steps(loader):',
    '        for x, _ in step: model(x).mean().backward()',
    '        optimizer.step()'
  ]
  const folder = mkdtempSync(join(dirname(run), 'code-'))
  const [file, script] = [join(folder, 'net.py'), join(folder, 'train.py')]
  writeFileSync(file, common.join('\n'))
  writeFileSync(script, [...common, ...loop].join('\n'))
  await succeed('--shard 2 --trainers 2 --steps 1 --batch 4 --seed 1 --model', file, '--out', run)
  await succeed('--trainers 1 --steps 1 --seed 1', script, '--out', scriptRun)

  for (const resumed of [run, scriptRun]) {
    const before = readFileSync(join(resumed, 'model.safetensors'))
    for (const split of ['--shard 1 --trainers 1', '--pipeline 2 --trainers 2']) {
      const refusal = await train(`${split} --steps 2 --seed 2 --resume`, resumed)
      t.match(refusal, { code: 2, output: /other values of the frozen parameters '0.weight' and 1 more.* resume with --seed 1/ }, split)
    }
    t.ok(before.equals(readFileSync(join(resumed, 'model.safetensors'))))
  }
})
