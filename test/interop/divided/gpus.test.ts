// starts processes
// `mesh python` on a machine with emulated GPUs, without a node.
import { execFile, spawn } from 'node:child_process'
import { readdirSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { promisify } from 'node:util'
import t, { type Test } from 'tap'
import { checkChoice, checkDividedCalls, checkSteps } from '../../../cli/doctor/index.ts'
import { root } from '../../../scripts/steps.ts'
import { until } from '../../processes/cluster.ts'
import { emulateGpus } from '../support/emulated-gpus.ts'
import { findPython } from '../support/programs.ts'

const { path: python, skip } = findPython('torch', 'cloudpickle')
const MESH = join(root, 'cli/launcher.mjs')
const WEIGHT_BYTES = 8 * (17 * 600 + 601 * 600 + 601 * 4)
const LOOP = readFileSync(new URL('../fixtures/scripts/own-loop.py', import.meta.url), 'utf8')

const ON_GPU = LOOP.replace('\noptimizer = ', '\nmodel.cuda()\noptimizer = ')
  .replace('16))', '16).cuda())')
  .replace('(12,))', '(12,)).cuda()')
const FREEZE = `    if step == 5 and Path('freeze').exists(): __import__('os').kill(int(Path('freeze').read_text()), 19)\n`
const DIVIDED = ['python', '--python', python, '--trainers', '3', 'train.py']
t.setTimeout(900_000)

const weightsOf = ({ stdout }: { stdout: string }): number => Number(/^weights (\S+)$/m.exec(stdout)![1])

/** Returns the kind and the size of each event in a process's log. */
function eventsIn(folder: string, log: string): [string, number][] {
  return Array.from(readFileSync(join(folder, 'log', log), 'utf8').matchAll(/.+\n/g), ([line]) => JSON.parse(line))
}

async function prepare(t: Test, source: string, variables = {}) {
  const folder = t.testdir({ 'train.py': source })
  const reference = await emulateGpus(python, join(folder, 'alone'), 1)
  const machine = await emulateGpus(python, join(folder, 'log'), 3)
  const options = { cwd: folder, env: { ...process.env, ...machine.env, ...variables, XDG_STATE_HOME: join(folder, 'state') } }
  const expected = weightsOf(await promisify(execFile)(python, ['train.py'], { cwd: folder, env: { ...process.env, ...reference.env } }))
  const checkSame = (ended: { stdout: string }) =>
    t.ok(Math.abs(weightsOf(ended) / expected - 1) < 1e-10, `${weightsOf(ended)} is ${expected}`)
  return { options, checkSame }
}

for (const [place, source] of Object.entries({ GPU: ON_GPU, CPU: LOOP })) {
  t.test(`a script on the ${place} uses the other GPUs`, { skip, timeout: 300_000 }, async t => {
    const { options, checkSame } = await prepare(t, source)
    const divided = await promisify(execFile)(MESH, DIVIDED, options)
    t.match(divided.stderr, /4 of 12 rows here, 4 on gpu:1 .*, 4 on gpu:2 [\s\S]*divided 12 of 12 calls/)
    checkSame(divided)
    const events = readdirSync(join(options.cwd, 'log')).flatMap(name => eventsIn(options.cwd, name))
    t.same(
      events.filter(([kind]) => kind === 'race'),
      []
    )
    const copies = (wanted: string): number => events.reduce((sum, [kind, size]) => sum + (kind === wanted ? size : 0), 0) / WEIGHT_BYTES
    // Only the first trial's weights leave the script's GPU. A script on the CPU also gets the sum of each step's gradients.
    t.ok(copies('download') < (place === 'GPU' ? 1.3 : 12.3), `the model has left the GPUs ${copies('download')} times`)
    // Both ends of a lane count each of the 24 transfers.
    t.ok(copies('nccl') > (place === 'GPU' ? 90 : 45), `the model has taken NCCL ${copies('nccl') / 2} times`)
  })
}

t.test('GPUs between which NCCL fails exchange through the host, and a line says so', { skip, timeout: 300_000 }, async t => {
  const { options, checkSame } = await prepare(t, ON_GPU, { EMULATED_NO_P2P: '1' })
  const divided = await promisify(execFile)(MESH, DIVIDED, options)
  t.match(divided.stderr, /exchange through its memory, because NCCL fails \(Cuda failure 217[\s\S]*divided 12 of 12 calls/)
  checkSame(divided)
})

t.test('a trainer that dies in a transfer of NCCL costs no result', { skip, timeout: 300_000 }, async t => {
  const { options, checkSame } = await prepare(t, ON_GPU.replace(/^(?= {4}print\(f"loss)/m, FREEZE))
  const script = spawn(MESH, [...DIVIDED, '5'], options)
  const ended = { stdout: '', stderr: '' }
  for (const name of ['stdout', 'stderr'] as const) script[name].on('data', text => (ended[name] += text))
  const exit = new Promise(resolve => script.on('close', resolve))
  await until('the fifth step', () => ended.stdout.includes('between the passes'), 200_000)
  const hasUsedNccl = (log: string) => eventsIn(options.cwd, log).some(([kind]) => kind === 'nccl')
  const log = readdirSync(join(options.cwd, 'log')).find(name => name.startsWith('gpu1-') && hasUsedNccl(name))!
  const trainer = Number(/-(\d+)/.exec(log)![1])
  // The script's next weights then wait in a transfer until the worker ends the frozen process.
  writeFileSync(join(options.cwd, 'freeze'), String(trainer))
  writeFileSync(join(options.cwd, 'go-5'), '')
  t.equal(await exit, 0, ended.stderr)
  t.match(ended.stderr, /gpu:1 .* has left/)
  checkSame(ended)
})

t.test('mesh doctor --gpu checks the command', { skip, timeout: 300_000 }, async t => {
  const folder = t.testdir()
  Object.assign(process.env, (await emulateGpus(python, join(folder, 'log'), 2)).env, { XDG_STATE_HOME: join(folder, 'state') })
  const finding = await checkDividedCalls([MESH], python, 2, new AbortController().signal)
  t.match(finding, { standing: 'ok', message: /^mesh python on 2 GPUs matches the CPU/ })
  // Emulated GPUs share the machine's cores, so dividing may not pay. The command must have tried it over NCCL before it says so.
  const nccl = () => readdirSync(join(folder, 'log')).flatMap(name => eventsIn(folder, name).filter(([kind]) => kind === 'nccl')).length
  const before = nccl()
  const choice = await checkChoice([MESH], python, 2, new AbortController().signal)
  t.match(choice.message, /mesh python divided \d+ of|from one call to the next took .* divided, and .* alone/)
  t.ok(nccl() > before + 20)
})

t.test('mesh doctor --gpu times a step on one card, under the command and under DDP', { skip, timeout: 400_000 }, async t => {
  const folder = t.testdir()
  Object.assign(process.env, (await emulateGpus(python, join(folder, 'log'), 2)).env, { XDG_STATE_HOME: join(folder, 'state') })
  const work = { models: [{ builder: 'resnet', name: 'ResNet-18', batch: 3 }], warmUp: 2, steps: 4 }
  const [finding] = await Array.fromAsync(checkSteps([MESH], python, 2, new AbortController().signal, work))
  t.match(finding, {
    check: 'step resnet',
    standing: 'ok',
    message:
      /^a step of ResNet-18 with 4 samples takes [\d.]+ ms on one GPU; on 2 GPUs, [\d.]+ ms under mesh python and [\d.]+ ms under DDP$/,
    details: [/^divided 4 of 4 calls/, /through emulated_nccl$/]
  })
})
