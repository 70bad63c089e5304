/**
 * Measures the time and memory of a full step (forward, backward, update), next to PyTorch on the same machine.
 *
 *   npm run bench -- step [--models mlp,lenet,cifar10-quick,resnet20,gpt-nano] [--threads 1,2] [--batch 64] [--steps 5] [--repeats 6]
 *     [--warm-up 3] [--cpu-time] [--json]
 *
 * Each side runs in its own process. They take turns of `--steps` steps, `--repeats` times, so that other load affects both alike. gradmesh
 * uses a trainer's own engine and optimizer (SGD with momentum) without any exchange. `run` is the part of a step inside ONNX Runtime. `JS`
 * is the fraction spent on everything else: messages between the two threads, feeds and the update. Times are medians. On a busy machine,
 * the minimum is more reliable, and so is `--cpu-time` for one thread. Memory is the peak resident set size.
 *
 * Without PyTorch, only gradmesh is measured. GRADMESH_PYTHON selects the interpreter.
 *
 * Any zoo model works, with its own input. The losses of the first and last steps are on one fixed batch:
 *
 *   npm run bench -- step --models googlenet --batch 32 --threads 2 --steps 5 --warm-up 0 --repeats 1 --lr 0.001 --no-pytorch
 */
import { spawn } from 'node:child_process'
import { cpus } from 'node:os'
import { join } from 'node:path'
import { createInterface } from 'node:readline'
import { setTimeout as sleep } from 'node:timers/promises'
import { parseArgs } from 'node:util'
import { findPython } from '../test/interop/support/programs.ts'

const { values } = parseArgs({
  allowNegative: true,
  options: {
    models: { type: 'string', default: 'mlp,lenet,cifar10-quick,resnet20,gpt-nano' },
    threads: { type: 'string', default: '1,2' },
    batch: { type: 'string', default: '64' },
    steps: { type: 'string', default: '5' },
    'warm-up': { type: 'string', default: '3' },
    repeats: { type: 'string', default: '6' },
    lr: { type: 'string', default: '0.001' },
    pytorch: { type: 'boolean', default: true },
    'cpu-time': { type: 'boolean', default: false },
    json: { type: 'boolean', default: false }
  }
})

/** One step. The times are in milliseconds, and `memory` is the peak resident set size so far in bytes. */
interface Step {
  step: number
  cpu: number
  run?: number
  memory: number
  loss: number
}

/** After a step, the threads of LLVM's and Intel's OpenMP spin for 200 ms. They would take cores from the other side's turn. */
const SPIN_END_MS = 250

/** The models that step.py also implements. */
const pytorchModels = ['mlp', 'lenet', 'cifar10-quick', 'resnet20', 'gpt-nano']

const found = values.pytorch ? findPython('torch') : undefined
if (found?.skip) console.error(`${found.skip}; only gradmesh is measured`)
const python = found?.skip === false ? found.path : undefined

/** Starts a process that takes a step whenever it is asked to. */
function startSide(command: string, script: string, model: string, threads: string) {
  const env = { ...process.env, OMP_NUM_THREADS: threads, OPENBLAS_NUM_THREADS: threads }
  const args = [join(import.meta.dirname, script), model, threads, values.batch, values.lr]
  const child = spawn(command, args, { env, stdio: ['pipe', 'pipe', 'inherit'] })
  const lines = createInterface(child.stdout)[Symbol.asyncIterator]()
  const steps: Step[] = []
  return {
    steps,
    async take(count: number): Promise<void> {
      for (let i = 0; i < count; i++) {
        child.stdin.write('\n')
        const { done, value } = await lines.next()
        if (done) throw new Error(`${script} ${model} ended early`)
        steps.push(JSON.parse(value))
      }
      if (Number(threads) > 1) await sleep(SPIN_END_MS)
    },
    stop: () => child.stdin.end()
  }
}

function median(numbers: number[]): number {
  return numbers.toSorted((a, b) => a - b)[Math.floor(numbers.length / 2)]!
}

function summarize(all: Step[]) {
  const measured = all.slice(Number(values['warm-up']))
  const times = measured.map(({ step, cpu }) => (values['cpu-time'] ? cpu : step))
  const outside = median(measured.map(({ step, run = step }) => 1 - run / step))
  const { memory, loss: last } = all.at(-1)!
  return { step: median(times), least: Math.min(...times), outside, memory, first: all[0]!.loss, last }
}

const columns = [
  'model',
  'threads',
  'ms',
  'PyTorch ms',
  'ratio',
  'min ms',
  'PyTorch min ms',
  'min ratio',
  'JS',
  'MB',
  'PyTorch MB',
  'losses'
]
if (!values.json) {
  console.log(`${cpus()[0]?.model}, ${cpus().length} cores; batch ${values.batch}, ${values.repeats} turns of ${values.steps} steps`)
  console.log(`| ${columns.join(' | ')} |\n|${' --- |'.repeat(columns.length)}`)
}
for (const model of values.models.split(',')) {
  for (const threads of values.threads.split(',')) {
    const sides = [startSide(process.execPath, 'step-run.ts', model, threads)]
    if (python !== undefined && pytorchModels.includes(model)) sides.push(startSide(python, 'step.py', model, threads))
    await Promise.all(sides.map(side => side.take(Number(values['warm-up']))))
    for (let i = 0; i < Number(values.repeats); i++) for (const side of sides) await side.take(Number(values.steps))
    for (const side of sides) side.stop()
    const ours = summarize(sides[0]!.steps)
    const theirs = sides[1] && summarize(sides[1].steps)
    if (values.json) {
      console.log(JSON.stringify({ model, threads: Number(threads), batch: Number(values.batch), gradmesh: ours, pytorch: theirs }))
      continue
    }
    const times = (key: 'step' | 'least') => [
      ours[key].toFixed(1),
      theirs?.[key].toFixed(1),
      theirs && (theirs[key] / ours[key]).toFixed(2)
    ]
    const cells = [
      ...[model, threads, ...times('step'), ...times('least'), `${(100 * ours.outside).toFixed(1)} %`],
      ...[ours, theirs].map(side => side && (side.memory / 1e6).toFixed(0)),
      `${ours.first.toFixed(3)}, ${ours.last.toFixed(3)}`
    ]
    console.log(`| ${cells.map(cell => cell ?? '-').join(' | ')} |`)
  }
}
