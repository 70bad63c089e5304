/**
 * Compresses a week of training on two hosts, to show what grows with the length of a run. A script prints and logs each step, the job
 * writes a checkpoint each second, and the second host loses its power at regular steps. The first stays up, so that a leak can add up.
 *
 *   npm run bench -- week [--steps 200000] [--checkpoints 1000] [--cuts 20] [--together 300] [--keep DIR]
 *
 * Every other cut lasts until the next is due, because a step of one trainer takes far less time. The benchmark prints a row for each
 * period with one or two trainers, and fails if a result is wrong. It needs root, iproute2, nftables and PyTorch.
 */
import assert from 'node:assert/strict'
import { cpSync, globSync, lstatSync, readdirSync } from 'node:fs'
import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { Command as Program } from 'commander'
import { integer } from '../test/chaos/options.ts'
import { type Command, type Host, type HostNode, Network, networkUnavailable, startMesh, startNode } from '../test/hosts/index.ts'
import { findPython } from '../test/interop/support/programs.ts'
import { usageOf } from './peak-memory-run.ts'
import { addCpuTimes, type Role } from './script/measure.ts'

const NODE_FLAGS = ['--python', '--listen=/ip4/0.0.0.0/tcp/4001']
const ROLES: Role[] = ['node', 'trainer', 'python', 'command']
/** The job's events and metrics, what the script has printed, and its log with the archives that hold that. */
const LOG = /\.log$|(events|metrics)\.jsonl$|tfevents|\/\d{16}[0-9a-f]{4}[^/]*\.safetensors$/
/** The second host returns for the last time this many steps before the end. */
const LAST_STEPS = 1500
const POLL_MS = 500
const STALL_TIMEOUT_MS = 120_000
/** The timer starts again when a checkpoint has been written, and the script makes up for some of each pause. */
const SECONDS_PER_CHECKPOINT = 1.05

const program = new Program('npm run bench -- week')
  .option('--steps <n>', 'the steps of the script', integer(2000, 1e8), 200_000)
  .option('--checkpoints <n>', 'slow the script down so that it has time for this many', integer(1, 1e6), 1000)
  .option('--cuts <n>', 'the power cuts', integer(1, 1000), 20)
  .option('--together <n>', 'the steps that both hosts take before each cut', integer(100, 1e8), 300)
  .option('--keep <dir>', "copy both hosts' files here at the end")
  .exitOverride(error => process.exit(error.exitCode === 0 ? 0 : 2))
  .parse()
const { steps, checkpoints, cuts, together, keep } = program.opts<
  Record<'steps' | 'checkpoints' | 'cuts' | 'together', number> & { keep?: string }
>()
const print = (cells: (string | number)[]) => console.log(`| ${cells.join(' | ')} |`)

/** Returns the megabytes of a host's logs and of its other files, and the number of all of them. */
function diskOf(host: Host): string {
  const sums = { logs: 0, others: 0, count: 0 }
  const paths = [host.path()]
  for (const path of paths) {
    try {
      const status = lstatSync(path)
      if (status.isDirectory()) paths.push(...readdirSync(path).map(name => join(path, name)))
      else sums[LOG.test(path) ? 'logs' : 'others'] += status.size / 1e6
      sums.count++
    } catch {
      // The node has just deleted it.
    }
  }
  return `${sums.logs.toFixed(1)}, ${sums.others.toFixed(2)}, ${sums.count}`
}

async function watch(node: HostNode, command: Command, second: Host): Promise<void> {
  const [nodePid, commandPid, started] = [node.command.child.pid!, command.child.pid!, performance.now()]
  async function reach(least: number, isWanted: (trainers: string[]) => boolean) {
    for (let last = { step: -1, at: 0 }; ; await sleep(POLL_MS)) {
      const [{ step = 0, members = [] } = {}] = await node.client.jobs()
      if (step !== last.step) last = { step, at: performance.now() }
      assert(command.child.exitCode === null, `the command has ended at step ${step}; if the job is done, give it more --steps`)
      assert(performance.now() - last.at < STALL_TIMEOUT_MS, `the job is stuck at step ${step}`)
      const trainers = members.map(({ trainer }) => trainer)
      if (step >= least && isWanted(trainers)) return { step, trainers }
    }
  }
  function readCpu() {
    const times = new Map<Role, number>()
    addCpuTimes({ pid: nodePid, roles: ROLES.slice(0, 3) }, times)
    addCpuTimes({ pid: commandPid, roles: ['command'] }, times)
    // The job's status is up to a heartbeat behind the script's output.
    const printed = node.host.read('command.log').slice(-2000)
    return { times, step: Number([...printed.matchAll(/step (\d+) has/g)].at(-1)?.[1] ?? 0) }
  }

  /** Prints a row for the steps from now until `last`. */
  async function measure(trainers: number, last: number): Promise<void> {
    const from = readCpu()
    await reach(last, () => true)
    const to = readCpu()
    // The job limits the rate of a script's output, so a short period may show no new step.
    const cpu = (to.step > from.step ? ROLES : []).map(role =>
      ((to.times.get(role)! - from.times.get(role)!) / (to.step - from.step)).toFixed(2)
    )
    const memory = [nodePid, commandPid].flatMap(pid => usageOf(pid).processes).map(bytes => Math.round(bytes / 1e6))
    const seconds = Math.round((performance.now() - started) / 1000)
    print([to.step, seconds, trainers, cpu.join(', '), memory.join(', '), diskOf(node.host), diskOf(second)])
  }

  const disks = ['first', 'second'].map(name => `${name} disk: MB of logs, other MB, entries`)
  const memory = 'private MB: node, trainer, supervisor, python, command'
  print(['step', 's', 'trainers', `CPU ms for a step: ${ROLES.join(', ')}`, memory, ...disks])
  let lost: string[] = []
  for (let cut = 1; cut <= cuts; cut++) {
    const joined = await reach(1, trainers => trainers.length === 2 && trainers.some(trainer => !lost.includes(trainer)))
    lost = joined.trainers
    await measure(2, joined.step + together)
    second.powerOff()
    // After the other cuts, the host is back before the job has given it up.
    if ((cuts - cut) % 2 === 0) {
      const alone = await reach(0, trainers => trainers.length === 1)
      await measure(1, Math.max(alone.step + together, (cut / cuts) * (steps - LAST_STEPS)))
    }
    await sleep(POLL_MS)
    second.powerOn()
    await startNode(second, NODE_FLAGS)
  }
}

function checkResults(host: Host): void {
  const written = host.read('project/run/metrics.jsonl').match(/"type":"checkpoint"/g)!.length
  const kept = readdirSync(host.path('project/run/checkpoints'))
  const printed = host.read('command.log').match(/step \d+ has/g)!.length
  console.log(`the command has shown ${printed} of the script's lines, and the run's folder has ${kept.length} of ${written} checkpoints`)
  const lines = Array.from({ length: steps }, (_, step) => `${step + 1}\n`)
  assert(host.read('project/train.log') === lines.join(''), "the script's log must have each step once")
  assert.equal(globSync('*.pt', { cwd: host.path('project') }).length, 2)
  assert(kept.length <= 3, 'only the newest two checkpoints may stay, and the one at which the last branch began')
}

const { path: python, skip } = findPython('torch')
const obstacle = skip || networkUnavailable()
if (obstacle) program.error(`cannot run: ${obstacle}`)
const network = new Network(undefined, { python, env: { OMP_NUM_THREADS: '1' } })
const [first, second] = ['first', 'second'].map(name => network.addHost(name))
try {
  const [node] = await startMesh([first, second], NODE_FLAGS)
  first.write({ project: new URL('week', import.meta.url) })
  const flags = '--threads 1 --checkpoint-interval 1s --keep-checkpoints 2 --out run'
  const args = `${steps} ${(SECONDS_PER_CHECKPOINT * checkpoints) / steps}`
  const command = first.start(`exec mesh train train.py ${flags} -- ${args} > ../command.log 2>&1`, { cwd: 'project' })
  await watch(node, command, second)
  assert.equal((await command.ended).code, 0, first.read('command.log').slice(-2000))
  checkResults(first)
} finally {
  try {
    for (const host of [first, second]) host.powerOff()
    const options = { recursive: true, verbatimSymlinks: true, filter: (path: string) => !lstatSync(path).isSocket() }
    if (keep !== undefined) for (const host of [first, second]) cpSync(host.path(), join(keep, host.name), options)
  } finally {
    network.close()
  }
}
