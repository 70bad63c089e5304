/**
 * Compares the step times that `mesh compare` predicts for a script with those of real jobs, and fails if one is off by more than 15 %.
 *
 *   npm run bench -- predictions [CASE …]
 *
 * Two hosts share a link of 100 Mbit/s, and sleeps stand for their GPUs. The simulation knows only that rate and the time that the command
 * measures for a step by itself. It needs root, iproute2, nftables, PyTorch and an idle machine.
 */
import { mkdtempSync, readFileSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { parseArgs } from 'node:util'
import { compare } from '../experiments/index.ts'
import { Network, networkUnavailable, startMesh } from '../test/hosts/index.ts'
import { findPython } from '../test/interop/support/programs.ts'
import { jsonLines, until, Watch } from '../test/processes/cluster.ts'

const MAX_ERROR = 0.15
const MEGABITS = 100
const HOSTS = ['a', 'b']
/** The timed steps are whole rounds, and begin when the shares have settled. */
const FIRST_STEP = 9
const LAST_STEP = 21
const PROJECT = join(import.meta.dirname, 'verdict')
/** The gradients are 4 MiB in four buckets, and need about as long on the link as the backward pass takes. */
const ARGS = ['--width', '512', '--sample-ms', '60', '--steps', String(LAST_STEP + 1)]

interface Case {
  strategy: string
  options?: Record<string, string | number>
  balance?: boolean
  slowdown?: number
  workerSize?: number
}

const CASES: Record<string, Case> = {
  overlap: { strategy: 'allreduce' },
  'no-overlap': { strategy: 'allreduce', options: { stages: 1 } },
  int8: { strategy: 'allreduce', options: { codec: 'int8' } },
  powersgd: { strategy: 'allreduce', options: { codec: 'powersgd:4' } },
  balance: { strategy: 'allreduce', balance: true, slowdown: 3 },
  'worker-node': { strategy: 'local-sgd', options: { h: 4 }, workerSize: 2 }
}

const { positionals } = parseArgs({ allowPositionals: true })
const { path: python, skip } = findPython('torch')
const isKnown = positionals.every(name => Object.hasOwn(CASES, name))
const problem = isKnown ? skip || networkUnavailable() : `the cases are ${Object.keys(CASES).join(', ')}`
if (problem) {
  console.error(problem)
  process.exit(2)
}

function meanStepMs(steps: { step: number; time: number }[]): number {
  const timeOf = (wanted: number) => steps.find(({ step }) => step === wanted)!.time
  return (timeOf(LAST_STEP) - timeOf(FIRST_STEP)) / (LAST_STEP - FIRST_STEP)
}

async function predicted({ slowdown = 1, workerSize = 1, ...variant }: Case, out: string): Promise<number> {
  const script = { script: join(PROJECT, 'train.py'), project: PROJECT, args: ARGS }
  const hosts = {
    trainers: HOSTS.length * workerSize,
    workerSize,
    delays: [`straggler:${slowdown}`],
    network: `0.1ms/${MEGABITS / 1000}gbps`
  }
  const { runs, failures } = await compare({ ...script, ...hosts, strategies: [variant], seeds: 1, baselines: false }, { python, out })
  if (failures.length > 0) throw new Error(failures[0].error)
  return meanStepMs(jsonLines(readFileSync(join(out, 'runs', runs[0].spec.id, 'metrics.jsonl'), 'utf8')))
}

async function measured({ strategy, options = {}, balance, slowdown = 1, workerSize = 1 }: Case): Promise<number> {
  const flags = [`--trainers ${HOSTS.length * workerSize} --strategy ${strategy}`]
  for (const [key, value] of Object.entries(options)) flags.push(`--strategy-option ${key}=${value}`)
  if (balance) flags.push('--balance')
  if (workerSize > 1) flags.push('--worker node')
  const command = `mesh train train.py --detach --json --log-every 1 ${flags.join(' ')} -- ${ARGS.join(' ')} --slowdown ${slowdown}`
  const closers: (() => unknown)[] = []
  try {
    const network = new Network({ teardown: close => void closers.push(close) }, { python })
    const hosts = HOSTS.map(name => network.addHost(name, { megabits: MEGABITS }))
    const [{ host, client }] = await startMesh(hosts, ['--python', '--cpus', String(workerSize)])
    host.write({ 'project/train.py': readFileSync(join(PROJECT, 'train.py'), 'utf8') })
    const { code, text } = await host.start(command, { cwd: 'project' }).ended
    if (code !== 0) throw new Error(text)
    const watch = new Watch(client, jsonLines(text).find(({ type }) => type === 'submitted').job)
    const steps = () => watch.events.filter(event => event.type === 'metrics')
    await until('the last timed step', () => steps().some(({ step }) => step === LAST_STEP))
    await watch.over
    return meanStepMs(steps())
  } finally {
    for (const close of closers.reverse()) await close()
  }
}

const out = mkdtempSync(join(tmpdir(), 'gradmesh-predictions-'))
process.once('exit', () => rmSync(out, { recursive: true, force: true }))
for (const name of positionals.length > 0 ? positionals : Object.keys(CASES)) {
  const prediction = await predicted(CASES[name], out)
  const real = await measured(CASES[name])
  const error = prediction / real - 1
  console.log(`${name}: ${real.toFixed(0)} ms per step, predicted ${prediction.toFixed(0)} ms (${(100 * error).toFixed(1)} %)`)
  if (!(Math.abs(error) <= MAX_ERROR)) process.exitCode = 1
}
