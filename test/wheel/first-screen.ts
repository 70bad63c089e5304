// Follows the README's commands for training. A plain loop and its Trainer script run on two machines, and the tutorial's port on three, of
// which the first loses power.
import assert from 'node:assert/strict'
import { COLUMNS, type Printed } from '../../scripts/release/recording.ts'
import { blocksOf, commandsOf, patched } from '../docs/markdown.ts'
import type { Host } from '../hosts/index.ts'
import type { Lab } from './lab.ts'
import { assertLearned, cacheModel, trainUnchanged } from './trainer-script.ts'

/** The 500 steps of the tutorial's script change its weights by about 1. */
const ROUNDING = 1e-4
const SAMPLE_MS = 1

/**
 * Asserts that the loop ends with the weights of the tutorial's script before its port.
 *
 * @param options.simulateDevices - whether the script sleeps for each sample. The hosts share their cores, so computing cannot scale.
 * @returns what the terminal of `mesh train` showed
 */
export async function followFirstScreen(lab: Lab, { simulateDevices = false } = {}): Promise<Printed[]> {
  const { node1, node2, node3 } = lab
  const [, , nodeCommands, trainer, jobCommands] = blocksOf('README.md')
  const [create, accept, divide] = commandsOf(nodeCommands!) as [string, string, string]
  const [train] = commandsOf(jobCommands!) as [string]
  const diff = blocksOf('docs/start/tutorial.md').find(({ language }) => language === 'diff')
  const script = tutorialFile('train.py')
  node3.write({ 'project/train.py': script, 'project/compare.py': tutorialFile('compare.py') })
  const original = node3.output('python train.py && mv model.pt original.pt', { cwd: 'project' })
  const [, token] = await lab.start(create, node1).waitFor(/--invite (\S+)\s/)
  const join = (host: Host) => host.start(accept.replace('TOKEN', token!)).waitFor(/trains on/)
  await Promise.all([original, join(node3), cacheModel(lab, trainer!.code, [node1, node3])])
  await dividePlainLoop(lab, divide)
  await trainUnchanged(lab, trainer!.code, train)
  await Promise.all([assertLearned(lab), join(node2)])
  const ported = patched(script, diff!)
  node3.write({ 'project/train.py': simulateDevices ? withDeviceTime(ported) : ported })

  const printed = simulateDevices ? [remark(`the GPUs are simulated by a sleep of ${SAMPLE_MS} ms per sample`)] : []
  printed.push(now(`node3$ ${train}\r\n`))
  const job = lab.start(`script -qec 'stty cols ${COLUMNS} && exec ${train}' /dev/null`)
  job.child.stdout.on('data', text => printed.push(now(text)))
  await job.waitFor(/epoch 1: 12,000 samples committed/)
  node1.powerOff()
  printed.push(remark('node1, which created the mesh, loses power'))
  await job.waitFor(/epoch 5: 12,000 samples committed/)
  const { code, text } = await job.ended
  assert.equal(code, 0, text)
  assert.match(text, /started 3 trainers on node1, node2 and node3.*lost node1; continuing with 2 trainers/s)
  assert.equal(text.match(/epoch \d: 12,000 samples committed/g)?.length, 5, text)
  await assertOriginalWeights(lab)
  return printed
}

/** Without `--trainers`, a script waits for nobody. This one is slow enough to gain, and trains on until its calls have been divided. */
async function dividePlainLoop(lab: Lab, command: string): Promise<void> {
  lab.node3.write({ 'plain/train.py': new URL('plain-loop.py', import.meta.url) })
  const script = lab.start(`env -C ../plain ${command}`)
  await script.waitFor(/Net in training is divided: \d+ of 24 rows here, \d+ on cpu:0 of node1/)
  lab.node3.write({ 'plain/enough': '' })
  const { code, text } = await script.ended
  assert.equal(code, 0, text)
  const [, steps, weights] = /^(\d+) steps give (\S+)$/m.exec(text)!
  const expected = Number(/give (\S+)/.exec(await lab.node3.output(`python train.py ${steps}`, { cwd: 'plain' }))![1])
  assert.ok(Math.abs(Number(weights) / expected - 1) < 1e-10, `plain Python gives ${expected}, but not:\n${text}`)
}

/** Asserts that the project's model.pt has the weights that the script gave without gradmesh. */
export async function assertOriginalWeights(lab: Lab): Promise<void> {
  const difference = Number.parseFloat(await lab.run('python compare.py 2>/dev/null', /^\d/))
  assert.ok(difference < ROUNDING, `the weights differ from those of the original script by ${difference}`)
}

function tutorialFile(name: string): string {
  return blocksOf('docs/start/tutorial.md').find(block => block.file === name)!.code
}

function withDeviceTime(script: string): string {
  return `import time\n${script.replace(/^( +)loss_fn\(/m, `$1time.sleep(len(x) * ${SAMPLE_MS / 1000})\n$&`)}`
}

function remark(text: string): Printed {
  return { ...now(text), isRemark: true }
}

function now(text: string): Printed {
  return { seconds: performance.now() / 1000, text }
}
