/**
 * Runs one script under `mesh train` and under torchrun with DistributedDataParallel, each with two single-threaded trainers, and compares
 * the time until the first step has ended, the steps per second after a warm-up, and the peak memory. Both save the model and the optimizer.
 *
 *   npm run bench -- script [--models resnet20,gpt2] [--repeats 3] [--timeline]
 */
import { copyFileSync, existsSync, mkdirSync, mkdtempSync, readFileSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { parseArgs } from 'node:util'
import { findPython } from '../test/interop/programs.ts'
import { peakOf } from './peak-memory-run.ts'

const { values } = parseArgs({
  options: {
    models: { type: 'string', default: 'resnet20,gpt2' },
    repeats: { type: 'string', default: '3' },
    timeline: { type: 'boolean', default: false }
  }
})
const STEPS: Record<string, number | undefined> = { mlp: 300, lenet: 200, resnet20: 30, gpt2: 8 }
const COLUMNS = { 'first step, s': 1, 'steps/s': 2, 'peak memory, GB': 2 }

const { path: python, skip } = findPython('torch', 'transformers')
if (skip) throw new Error(skip)

/**
 * Returns the figures in the order of COLUMNS. Sampling the memory takes CPU time, and more of it for more processes, so it covers only
 * the warm-up after the first step and everything after the last one.
 */
async function measure(system: 'gradmesh' | 'torchrun', model: string, steps: number): Promise<number[]> {
  const folder = mkdtempSync(join(tmpdir(), 'gradmesh-script-'))
  try {
    const [script, times] = [join(folder, 'project/train.py'), join(folder, 'times')]
    mkdirSync(join(folder, 'project'))
    copyFileSync(join(import.meta.dirname, 'script/train.py'), script)
    copyFileSync(join(import.meta.dirname, 'networks.py'), join(folder, 'project/networks.py'))
    const args = [model, String(steps), times]
    // An installed PyTorch has its bytecode, and a clone of gradmesh gets it at its first start.
    const env = { XDG_STATE_HOME: folder, GLOO_SOCKET_IFNAME: 'lo', PYTHONDONTWRITEBYTECODE: '' }
    const warmUp = Math.ceil(steps / 5)
    const readEnds = () => (existsSync(times) ? readFileSync(times, 'utf8').split('\n').slice(0, -1).map(Number) : [])
    const isUntimed = (ended: number) => ended > 0 && (ended <= warmUp || ended === steps)
    const options = { env, timeline: values.timeline, isSampled: () => values.timeline || isUntimed(readEnds().length) }
    const flags = [
      '--project',
      join(folder, 'project'),
      '--python',
      python,
      '--trainers',
      '2',
      '--threads',
      '1',
      '--where',
      'device=cpu',
      '--out',
      join(folder, 'run')
    ]
    const started = Date.now() / 1000
    const peak = await (system === 'gradmesh'
      ? peakOf(process.execPath, [join(import.meta.dirname, '../cli/launcher.mjs'), 'train', script, ...flags, '--', ...args], options)
      : peakOf(python, ['-m', 'torch.distributed.run', '--nproc-per-node', '2', '--master-addr', '127.0.0.1', script, ...args], options))
    const ends = readEnds()
    const warm = ends.slice(warmUp)
    return [ends[0]! - started, (warm.length - 1) / (warm.at(-1)! - warm[0]!), peak / 1e9]
  } finally {
    rmSync(folder, { recursive: true })
  }
}

const median = (numbers: number[]): number => numbers.toSorted((a, b) => a - b)[numbers.length >> 1]!

console.log('| model | measurement | gradmesh | torchrun | ratio |\n| --- | --- | --- | --- | --- |')
for (const model of values.models.split(',')) {
  const steps = STEPS[model]
  if (steps === undefined) throw new Error(`there is no model '${model}'; choose from ${Object.keys(STEPS).join(', ')}`)
  const runs: number[][][] = []
  for (let i = 0; i < Number(values.repeats); i++)
    runs.push([await measure('gradmesh', model, steps), await measure('torchrun', model, steps)])
  for (const [i, [name, digits]] of Object.entries(COLUMNS).entries()) {
    const [ours, theirs] = [0, 1].map(side => median(runs.map(run => run[side]![i]!))) as [number, number]
    console.log(`| ${model} | ${name} | ${ours.toFixed(digits)} | ${theirs.toFixed(digits)} | ${(ours / theirs).toFixed(2)} |`)
  }
}
