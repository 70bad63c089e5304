/**
 * Measures the time and memory of a full step (forward, backward, update), next to PyTorch on the same machine.
 *
 *   npm run bench -- step [--models mlp,lenet,cifar10-quick,resnet20,gpt-nano] [--threads 1,2] [--batch 64] [--steps 12] [--repeats 2]
 *     [--cpu-time] [--json]
 *
 * The two sides alternate, each run in its own process, and medians are shown. gradmesh uses a trainer's own engine and optimizer (SGD with
 * momentum) without any exchange. `run` is the part of a step inside ONNX Runtime. `JS` is the fraction spent on everything else: messages
 * between the two threads, feeds and the update. On a busy machine, the minimum step times are more reliable than the medians, and
 * `--cpu-time` makes them CPU times, which suits one thread. Memory is the peak resident set size.
 *
 * Without PyTorch, only gradmesh is measured. On Debian, install python3-torch and libopenblas0-pthread; the reference BLAS is many times
 * slower. GRADMESH_PYTHON selects another interpreter.
 *
 * Any zoo model works, with its own input. The losses of the first and last steps are on one fixed batch:
 *
 *   npm run bench -- step --models googlenet --batch 32 --threads 2 --steps 5 --warm-up 0 --repeats 1 --lr 0.001 --no-pytorch
 */
import { spawnSync } from 'node:child_process'
import { cpus } from 'node:os'
import { fileURLToPath } from 'node:url'
import { parseArgs } from 'node:util'
import { findPython } from '../test/interop/programs.ts'

const { values } = parseArgs({
  allowNegative: true,
  options: {
    models: { type: 'string', default: 'mlp,lenet,cifar10-quick,resnet20,gpt-nano' },
    threads: { type: 'string', default: '1,2' },
    batch: { type: 'string', default: '64' },
    steps: { type: 'string', default: '12' },
    'warm-up': { type: 'string', default: '3' },
    repeats: { type: 'string', default: '2' },
    lr: { type: 'string', default: '0.001' },
    pytorch: { type: 'boolean', default: true },
    'cpu-time': { type: 'boolean', default: false },
    json: { type: 'boolean', default: false }
  }
})

/** The output of one run: median and minimum step times in milliseconds, and the peak resident set size in bytes. */
interface Measured {
  step: number
  least: number
  leastCpu: number
  run?: number
  update?: number
  build?: number
  memory: number
  first: number
  last: number
}

/** The models that step.py also implements. */
const pytorchModels = ['mlp', 'lenet', 'cifar10-quick', 'resnet20', 'gpt-nano']

const found = values.pytorch ? findPython('torch') : undefined
if (found?.skip) console.error(`${found.skip}; only gradmesh is measured`)
const python = found?.skip === false ? found.path : undefined

function measure(command: string, script: string, model: string, threads: string): Measured {
  const args = [fileURLToPath(new URL(script, import.meta.url)), model, threads, values.batch, values.steps, values['warm-up'], values.lr]
  const blas = { OMP_NUM_THREADS: threads, OPENBLAS_NUM_THREADS: threads }
  const run = spawnSync(command, args, { encoding: 'utf8', env: { ...process.env, ...blas }, maxBuffer: 1 << 24 })
  if (run.status !== 0) throw new Error(`${script} ${model} ended with ${run.status ?? run.signal}: ${run.stderr.slice(-800)}`)
  return JSON.parse(run.stdout.trim().split('\n').at(-1)!) as Measured
}

function median(numbers: number[]): number {
  const sorted = numbers.toSorted((a, b) => a - b)
  return (sorted[(sorted.length - 1) >> 1]! + sorted[sorted.length >> 1]!) / 2
}

function least(runs: Measured[]): number | undefined {
  return runs.length === 0 ? undefined : Math.min(...runs.map(r => (values['cpu-time'] ? r.leastCpu : r.least)))
}

const megabytes = (bytes: number) => (bytes / 1e6).toFixed(0)

console.log(`${cpus()[0]?.model}, ${cpus().length} cores; batch ${values.batch}, median of ${values.repeats} runs of ${values.steps} steps`)
console.log(
  '| model | threads | step ms | run ms | JS | samples/s | PyTorch ms | PyTorch samples/s | ratio | min ms | PyTorch min ms | MB | PyTorch MB | loss, first and last |'
)
console.log('| --- | --- | --- | --- | --- | --- | --- | --- | --- | --- | --- | --- | --- | --- |')
for (const model of values.models.split(',')) {
  for (const threads of values.threads.split(',')) {
    const ours: Measured[] = []
    const theirs: Measured[] = []
    for (let i = 0; i < Number(values.repeats); i++) {
      ours.push(measure(process.execPath, './step-run.ts', model, threads))
      if (python !== undefined && pytorchModels.includes(model)) theirs.push(measure(python, './step.py', model, threads))
    }
    const of = (all: Measured[], key: keyof Measured) => median(all.map(m => m[key] ?? Number.NaN))
    const step = of(ours, 'step')
    const run = of(ours, 'run')
    const peer = theirs.length > 0 ? of(theirs, 'step') : undefined
    const memory = of(ours, 'memory')
    const peerMemory = theirs.length > 0 ? of(theirs, 'memory') : undefined
    const rate = (ms: number) => (Number(values.batch) / ms) * 1000
    if (values.json) {
      const row = {
        model,
        threads: Number(threads),
        batch: Number(values.batch),
        step,
        run,
        update: of(ours, 'update'),
        build: of(ours, 'build')
      }
      const leasts = { least: least(ours), pytorchLeast: least(theirs) }
      console.log(
        JSON.stringify({
          ...row,
          ...leasts,
          memory,
          pytorch: peer,
          pytorchMemory: peerMemory,
          ratio: peer === undefined ? undefined : peer / step
        })
      )
    }
    const cells = [
      model,
      threads,
      step.toFixed(1),
      run.toFixed(1),
      `${(100 * (1 - run / step)).toFixed(1)} %`,
      rate(step).toFixed(0),
      peer?.toFixed(1) ?? '-',
      peer === undefined ? '-' : rate(peer).toFixed(0),
      peer === undefined ? '-' : (peer / step).toFixed(2),
      least(ours)?.toFixed(1) ?? '-',
      least(theirs)?.toFixed(1) ?? '-',
      megabytes(memory),
      peerMemory === undefined ? '-' : megabytes(peerMemory),
      `${of(ours, 'first').toFixed(3)}, ${of(ours, 'last').toFixed(3)}`
    ]
    console.log(`| ${cells.join(' | ')} |`)
  }
}
