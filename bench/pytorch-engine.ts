/**
 * Measures the samples per second of the PyTorch engine next to DistributedDataParallel over Gloo, with the same modules and interpreter.
 *
 *   npm run bench -- pytorch-engine [--models mlp,lenet,resnet20] [--trainers 2] [--repeats 1] [--json]
 *
 * Each trainer has one thread and a batch size of 64, and uses SGD with momentum. gradmesh reads its batches from a dataset, while DDP
 * reuses one batch. Both have their default settings, which for gradmesh include keeping freed memory (docs/train/pytorch.md).
 */
import { cpus } from 'node:os'
import { fileURLToPath } from 'node:url'
import { parseArgs } from 'node:util'
import { jobSpec } from '../library/job-spec.ts'
import { startEmbedded } from '../node/index.ts'
import { findPython, runPython } from '../test/interop/support/programs.ts'

const { values } = parseArgs({
  options: {
    models: { type: 'string', default: 'mlp,lenet,resnet20' },
    trainers: { type: 'string', default: '2' },
    repeats: { type: 'string', default: '1' },
    json: { type: 'boolean', default: false }
  }
})
const trainers = Number(values.trainers)
const BATCH = 64
/** Each model is measured for a few seconds, after a warm-up of a fifth as many steps. */
const MODELS: Record<string, { data: string; steps: number } | undefined> = {
  mlp: { data: 'digits', steps: 250 },
  lenet: { data: 'digits', steps: 200 },
  resnet20: { data: 'shapes32', steps: 30 }
}

const { path: python, skip } = findPython('torch')
if (skip) throw new Error(skip)
Object.assign(process.env, { OMP_NUM_THREADS: '1', MKL_NUM_THREADS: '1' })

/** Returns the samples per second after the warm-up, and the milliseconds per step that were spent outside Python. */
async function ours(name: string, data: string, steps: number): Promise<{ speed: number; outsideMs: number }> {
  const node = await startEmbedded({ trainers, device: 'cpu', python })
  try {
    const warmUp = steps / 5
    const model = `${fileURLToPath(new URL('pytorch_models.py', import.meta.url))}:${name}`
    const settings = {
      trainers,
      batch: BATCH,
      threads: 1,
      steps: warmUp + steps,
      logEvery: warmUp,
      checkpointEvery: 1e6,
      evaluateEvery: 1e6
    }
    const { job } = await node.submit(jobSpec({ model, data: `${data}?train=${16 * BATCH * trainers}&test=16`, ...settings }, '.'))
    const reports: { step: number; time: number; computeMs: number }[] = []
    for await (const event of node.follow(job)) {
      if (event.type === 'metrics' && event.rank === 0 && event.step >= warmUp) reports.push(event)
      if (event.type === 'state' && event.state === 'failed') throw new Error(`${name} failed: ${event.message}`)
    }
    const stepMs = (reports.at(-1)!.time - reports[0]!.time) / steps
    const computeMs = reports.slice(1).reduce((sum, { step, computeMs }, i) => sum + computeMs * (step - reports[i]!.step), 0) / steps
    return { speed: (1000 * BATCH * trainers) / stepMs, outsideMs: stepMs - computeMs }
  } finally {
    await node.close()
  }
}

async function theirs(name: string, steps: number): Promise<number> {
  const printed = await runPython(python, new URL('ddp.py', import.meta.url), [name, trainers, BATCH, steps].map(String))
  // Gloo prints lines of its own first.
  return Number(printed.trim().split('\n').at(-1))
}

const median = (numbers: number[]): number => numbers.toSorted((a, b) => a - b)[numbers.length >> 1]!

const version = await runPython(python, "import importlib.metadata as m; print(m.version('torch'), end='')")
console.log(`PyTorch ${version}; ${cpus()[0]?.model}, ${cpus().length} cores; ${trainers} trainers with batches of ${BATCH}`)
console.log('| model | gradmesh samples/s | DDP samples/s | ratio | ms per step outside Python |\n| --- | --- | --- | --- | --- |')
for (const model of values.models.split(',')) {
  const chosen = MODELS[model]
  if (chosen === undefined) throw new Error(`there is no model '${model}'; choose from ${Object.keys(MODELS).join(', ')}`)
  const runs = []
  for (let i = 0; i < Number(values.repeats); i++) {
    runs.push({ ...(await ours(model, chosen.data, chosen.steps)), ddp: await theirs(model, chosen.steps) })
  }
  const [speed, ddp, outsideMs] = [median(runs.map(r => r.speed)), median(runs.map(r => r.ddp)), median(runs.map(r => r.outsideMs))]
  if (values.json) console.log(JSON.stringify({ model, trainers, samplesPerSecond: speed, pytorch: ddp, outsideMs }))
  console.log(`| ${model} | ${speed.toFixed(0)} | ${ddp.toFixed(0)} | ${(speed / ddp).toFixed(2)} | ${outsideMs.toFixed(1)} |`)
}
