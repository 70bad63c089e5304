/**
 * Trains an unchanged Lightning script with early stopping on three hosts, of which one is much slower, with allreduce, gossip and
 * balanced allreduce.
 *
 *   npm run bench -- straggler [--seeds 1,2,3] [--variants allreduce,gossip,balance] [--out runs/straggler]
 *
 * The run folders are kept in `--out`, and those that are there already are not trained again. It needs root, iproute2, nftables, Lightning
 * and Debian's package dataset-fashion-mnist.
 */
import { execFileSync } from 'node:child_process'
import { cpSync, existsSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { parseArgs } from 'node:util'
import { Network, networkUnavailable, startMesh } from '../test/hosts/index.ts'
import { findPython } from '../test/interop/support/programs.ts'
import { jsonLines } from '../test/processes/cluster.ts'

const DATA = '/usr/share/datasets/fashion-mnist'
const TARGET_ACCURACY = 0.85
const VARIANTS: Record<string, string> = {
  allreduce: '--strategy allreduce --no-balance',
  gossip: '--strategy gossip',
  balance: '--strategy allreduce --balance'
}

const { values } = parseArgs({
  options: {
    seeds: { type: 'string', default: '1,2,3' },
    variants: { type: 'string', default: Object.keys(VARIANTS).join() },
    out: { type: 'string', default: 'runs/straggler' }
  }
})
const runs = values.seeds
  .split(',')
  .flatMap(seed => values.variants.split(',').map(variant => ({ variant, seed, name: `${variant}-${seed}` })))
const outputOf = (name: string): string => join(values.out, name, 'output.txt')

async function train(missing: typeof runs): Promise<void> {
  const { path: python, skip } = findPython('pytorch_lightning')
  const obstacle = skip || networkUnavailable()
  if (obstacle) throw new Error(obstacle)
  const network = new Network(undefined, { python })
  try {
    const hosts = ['first', 'second', 'slow'].map(name => network.addHost(name, { megabits: 1000 }))
    await startMesh(hosts, ['--python'])
    const [first] = hosts
    for (const { variant, seed, name } of missing) {
      first.write({ [`${name}/train.py`]: readFileSync(join(import.meta.dirname, 'straggler/train.py'), 'utf8') })
      const args = `${DATA} ${seed} ${variant === 'gossip' ? '--trace' : ''}`
      const command = `mesh train train.py --trainers 3 ${VARIANTS[variant]} --log-every 1 --out runs/job -- ${args}`
      const output = await first.output(command, { cwd: name })
      if (/continuing with \d trainer/.test(output)) throw new Error(`${name} has lost a host:\n${output}`)
      cpSync(first.path(`${name}/runs/job`), join(values.out, name), { recursive: true })
      writeFileSync(outputOf(name), output)
    }
  } finally {
    network.close()
  }
}

/** Returns the part of all steps that one trainer has taken. */
function shareOfSteps(name: string, trainer: string): number {
  const steps = jsonLines(readFileSync(join(values.out, name, 'metrics.jsonl'), 'utf8')).filter(event => event.type === 'metrics')
  return steps.filter(step => step.trainer === trainer).length / steps.length
}

function report(): void {
  const score = ['--score', 'val_accuracy', '--higher-is-better', '--target', String(TARGET_ACCURACY)]
  const command = [join(import.meta.dirname, '../cli/launcher.mjs'), 'compare', values.out, ...score, '--out', values.out, '--json']
  const compared = new Map(jsonLines(execFileSync(process.execPath, command, { encoding: 'utf8' })).map(line => [line.run, line]))
  const percent = (share: number): string => `${(100 * share).toFixed(2)} %`
  const rows = runs.map(({ variant, seed, name }) => {
    const { timeToTarget, time, samples, trainers } = compared.get(name)
    const { accuracy, slowShare } = JSON.parse(/result (\{.*\})/.exec(readFileSync(outputOf(name), 'utf8'))![1])
    const slow = trainers.find(({ host }: { host: string }) => host.startsWith('slow')).trainer
    return {
      run: name,
      'test accuracy': percent(accuracy),
      'to target, s': (timeToTarget / 1000).toFixed(1),
      "of allreduce's": (timeToTarget / compared.get(`allreduce-${seed}`)?.timeToTarget).toFixed(2),
      'training, s': (time / 1000).toFixed(1),
      samples,
      ...(variant === 'gossip' && { 'slow host: of steps': percent(shareOfSteps(name, slow)), 'of the model': percent(slowShare) })
    }
  })
  console.table(rows)
}

const missing = runs.filter(({ name }) => !existsSync(outputOf(name)))
if (missing.length > 0) await train(missing)
report()
