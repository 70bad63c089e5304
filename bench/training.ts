/**
 * Measures the samples per second of 1 and 2 trainers, next to PyTorch DistributedDataParallel over Gloo.
 *
 *   npm run bench -- training [--models mlp,lenet,cifar10-quick] [--trainers 1,2] [--stages 1] [--fabric stream] [--repeats 3] [--batch 64] [--steps 60] [--json]
 *
 * Each trainer has one thread and a batch size of 64, and uses SGD with momentum. The two sides alternate, and medians are shown. Without
 * PyTorch, only gradmesh runs. On Debian, install python3-torch and libopenblas0-pthread; the reference BLAS is many times slower.
 * GRADMESH_PYTHON selects another interpreter.
 */
import { spawnSync } from 'node:child_process'
import { cpus } from 'node:os'
import { parseArgs } from 'node:util'
import { startEmbedded } from '../node/index.ts'
import { findPython, runPython } from '../test/interop/support/programs.ts'
import type { JobSpec } from '../training/index.ts'

const { values } = parseArgs({
  options: {
    models: { type: 'string', default: 'mlp,lenet,cifar10-quick' },
    trainers: { type: 'string', default: '1,2' },
    /** The number of gradient buckets in the backward pass (docs/research/strategies.md). */
    stages: { type: 'string', default: '1' },
    /** The transport to use instead of the fastest one. */
    fabric: { type: 'string' },
    repeats: { type: 'string', default: '3' },
    batch: { type: 'string', default: '64' },
    steps: { type: 'string', default: '60' },
    json: { type: 'boolean', default: false }
  }
})
const batch = Number(values.batch)
const steps = Number(values.steps)
const WARM_UP = 20

interface Measured {
  samplesPerSecond: number
  computeMs: number
  exchangeMs: number
  updateMs: number
}

function median(numbers: number[]): number {
  const sorted = numbers.toSorted((a, b) => a - b)
  return sorted[Math.floor(sorted.length / 2)]!
}

/** Runs one job on an embedded mesh, and measures the steps after the warm-up. */
async function ours(model: string, trainers: number, stages: number): Promise<Measured> {
  const node = await startEmbedded({ trainers, ...(values.fabric && { fabrics: [values.fabric as 'stream'] }) })
  try {
    const count = (WARM_UP + steps) * batch * trainers
    const spec: JobSpec = {
      model,
      data: `${model === 'cifar10-quick' ? 'shapes32' : 'digits'}?train=${count}&test=64`,
      strategy: 'allreduce',
      strategyOptions: { stages },
      trainers,
      epochs: 1,
      batch,
      lr: 0.01,
      optimizer: { name: 'sgd', momentum: 0.9 },
      schedule: { policy: 'fixed' },
      seed: 1,
      onSplit: 'wait',
      wait: false,
      logEvery: WARM_UP,
      scaleLr: false
    }
    const { job } = await node.submit(spec)
    const times = new Map<number, number>()
    const compute: number[] = []
    const exchange: number[] = []
    const update: number[] = []
    for await (const e of node.follow(job)) {
      if (e.type !== 'metrics' || e.rank !== 0) continue
      times.set(e.step, e.time)
      if (e.step > WARM_UP) {
        compute.push(e.computeMs)
        exchange.push(e.exchangeMs)
        update.push(e.updateMs ?? 0)
      }
    }
    const last = Math.max(...times.keys())
    const seconds = (times.get(last)! - times.get(WARM_UP)!) / 1000
    return {
      samplesPerSecond: ((last - WARM_UP) * batch * trainers) / seconds,
      computeMs: median(compute),
      exchangeMs: median(exchange),
      updateMs: median(update)
    }
  } finally {
    await node.close()
  }
}

const torch = findPython('torch')
if (torch.skip) console.error(`${torch.skip}; only gradmesh is measured`)

function theirs(model: string, world: number): number | undefined {
  if (torch.skip) return undefined
  const script = new URL('./ddp.py', import.meta.url).pathname
  const run = spawnSync(torch.path, [script, model, String(world), String(batch), String(steps)], {
    encoding: 'utf8',
    env: { ...process.env, OMP_NUM_THREADS: '1', OPENBLAS_NUM_THREADS: '1', MKL_NUM_THREADS: '1' }
  })
  if (run.status !== 0) throw new Error(`ddp.py exited with ${run.status}: ${run.stderr.slice(-500)}`)
  return Number(run.stdout.trim().split('\n').at(-1))
}

if (!torch.skip) console.log((await runPython(torch.path, 'import torch; print("PyTorch", torch.__version__)')).trim())
console.log(`${cpus()[0]?.model}, ${cpus().length} cores; batch size ${batch} per trainer, median of ${values.repeats} runs`)
console.log('| model | trainers | stages | gradmesh samples/s | PyTorch DDP samples/s | ratio | compute ms | exchange ms | update ms |')
console.log('| --- | --- | --- | --- | --- | --- | --- | --- | --- |')
const numbers = (list: string) => list.split(',').map(Number)
for (const model of values.models.split(',')) {
  for (const [trainers, stages] of numbers(values.trainers).flatMap(n => numbers(values.stages).map(k => [n, k] as const))) {
    const mine: Measured[] = []
    const peer: number[] = []
    for (let i = 0; i < Number(values.repeats); i++) {
      mine.push(await ours(model, trainers, stages))
      const speed = theirs(model, trainers)
      if (speed !== undefined) peer.push(speed)
    }
    const speed = median(mine.map(m => m.samplesPerSecond))
    const other = peer.length > 0 ? median(peer) : undefined
    const compute = median(mine.map(m => m.computeMs))
    const exchange = median(mine.map(m => m.exchangeMs))
    const update = median(mine.map(m => m.updateMs))
    if (values.json)
      console.log(
        JSON.stringify({
          model,
          trainers,
          stages,
          samplesPerSecond: speed,
          pytorch: other,
          computeMs: compute,
          exchangeMs: exchange,
          updateMs: update
        })
      )
    const ratio = other === undefined ? '-' : (speed / other).toFixed(2)
    console.log(
      `| ${model} | ${trainers} | ${stages} | ${speed.toFixed(0)} | ${other?.toFixed(0) ?? '-'} | ${ratio} | ${compute.toFixed(1)} | ${exchange.toFixed(1)} | ${update.toFixed(1)} |`
    )
  }
}
