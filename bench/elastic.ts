// `npm run bench -- elastic` runs ports of one training script on gradmesh and its peers, with the same model, links and faults, and
// compares each with one machine alone. docs/internals/chaos.md says what it needs.
//
// Three nodes train on 24,000 synthetic samples, with a global batch of 120. By default, the run stands for 120 million parameters, links
// of 1 Gbit/s and a step of 15 seconds on one machine. The model and the links are scaled down by the same factor, which keeps the times.
// Once the undisturbed speed is measured, the oldest node loses its power for 5 seconds, three times and 60 seconds apart. A node that
// exits by itself is started again, and a system fails if it makes no step for five minutes.
//
// The other systems get a shared folder in memory and shortened timeouts. gradmesh keeps its defaults and writes no checkpoints.
//
// - torchft: while a replica group is away, the others take smaller steps without its samples, which count as lost. The port calls
//   Manager.allreduce, because the DistributedDataParallel of torchft 0.2.0 raises an AssertionError when a peer dies during an allreduce.
// - Hivemind: the batch is 4,800, because the peers need time to find each other for each step. Each peer shuffles all samples by itself,
//   so its counters and weights differ from the plain script's even without faults.
// - Ray Train and torchrun: they write a checkpoint every second or, if that is longer, every step. Only reading one takes the link's time.
//
// The columns compare each system with the plain script on one machine, after the same number of steps:
//
// - Lines changed: those that diff finds added or changed in the port, without indentation, comments and launch commands.
// - Goodput: the samples trained during the faults, relative to the system's own undisturbed speed.
// - Samples lost and repeated: how far the model's counters are below and above the plain script's.
// - Distance: the largest difference between a weight and the plain script's.
// - With --kill-coordinator, the first node and the coordinator are finally killed, and the others get 20 seconds besides the step to go
//   on.
import { mkdtempSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join, resolve } from 'node:path'
import { Command, InvalidArgumentError, Option } from 'commander'
import { integer } from '../test/chaos/options.ts'
import { percent } from '../test/chaos/progress.ts'
import { Testbed } from '../test/chaos/testbed.ts'
import { networkUnavailable } from '../test/hosts/index.ts'
import { findPython } from '../test/interop/support/programs.ts'
import { type Conditions, describe, physicalLimit } from './elastic/conditions.ts'
import { linesChanged, type Measurement, measure, measureAlone, type Schedule, versionsOf } from './elastic/measure.ts'
import { SYSTEMS } from './elastic/systems.ts'

function atLeast(min: number): (text: string) => number {
  return text => {
    if (!/^\d+(\.\d+)?$/.test(text) || Number(text) < min) throw new InvalidArgumentError(`Give a number of at least ${min}.`)
    return Number(text)
  }
}

const list = (text: string): number[] => text.split(',').map(atLeast(0))
const usualSystems = ['gradmesh', 'gradmesh-bf16', 'torchrun', 'torchft']
const program = new Command('npm run bench -- elastic')
  .description('train one script on several systems, and compare their speed with one machine (docs/internals/chaos.md)')
  .addOption(new Option('--systems <name...>', 'the systems to run').choices(Object.keys(SYSTEMS)).default(usualSystems))
  .option('--nodes <n>', 'the number of nodes that train', integer(3, 6), 3)
  .option('--parameters <millions,...>', 'the sizes of the model; 0 is a tiny one', list, [120])
  .option('--gigabits <rate,...>', 'the rates of the links; 0 is no limit', list, [1])
  .option('--step-seconds <seconds>', 'the time that one machine needs for a step', atLeast(0.01), 15)
  .option('--slowdown <factor>', 'make the last node this many times slower', atLeast(1), 1)
  .option('--scale <factor>', 'divide the model and the links by this (default: down to 12M parameters and 100 Mbit/s)', atLeast(1))
  .option('--time-scale <factor>', 'divide the model and the time of a step by this; it needs --kills 0', atLeast(1), 1)
  .option('--kills <n>', 'the number of faults for each system', integer(0, 1000), 3)
  .addOption(new Option('--fault <kind>', 'how a node is lost').choices(['power-cut', 'kill']).default('power-cut'))
  .option('--interval <seconds>', 'the time between two faults', integer(10, 3600), 60)
  .option('--baseline <seconds>', 'the least time for which the undisturbed speed is measured', integer(1, 3600), 15)
  .option('--kill-coordinator', 'finally kill the first node and the coordinator, and see whether the others train on', false)
  .option('--out <dir>', 'the folder for logs and results (default: a temporary one)')
  .exitOverride(error => process.exit(error.exitCode === 0 ? 0 : 2))
  .parse()
type Lists = { parameters: number[]; gigabits: number[]; systems: string[] }
const options = program.opts<Schedule & Omit<Conditions, keyof Lists> & Lists & { out?: string }>()
if (options.timeScale !== 1 && options.kills > 0) program.error('--time-scale needs --kills 0, because it cannot shorten a restart')
const python = findPython('torch', 'numpy')
const unavailable = networkUnavailable() ?? python.skip
if (unavailable) program.error(`cannot run: ${unavailable}`)
const out = options.out === undefined ? mkdtempSync(join(tmpdir(), 'gradmesh-elastic-')) : resolve(options.out)
for (const signal of ['SIGINT', 'SIGTERM', 'SIGHUP']) process.on(signal, () => process.exit(1))

/** `alone` is the number of samples per second of one machine. */
const COLUMNS: Record<string, (measurement: Measurement, alone: number) => string> = {
  Speed: (m, alone) => (m.samplesPerSecond / alone).toFixed(2),
  'MB sent per node and step': m => (m.bytesPerStep / 1e6).toFixed(1),
  ...(options.kills > 0 && {
    'Speed with faults': (m, alone) => ((m.goodput * m.samplesPerSecond) / alone).toFixed(2),
    Goodput: m => percent(m.goodput),
    'Longest stall': m => `${m.longestStallSeconds.toFixed(1)} s`,
    'Distance before the faults': m => m.beforeKills.distance.toExponential(1)
  }),
  Distance: m => m.distance.toExponential(1),
  'Samples lost': m => m.lost.toLocaleString('en-US'),
  'Samples repeated': m => m.repeated.toLocaleString('en-US'),
  ...(options.killCoordinator && { 'If its coordinator dies': m => (m.survivesCoordinator ? 'Training continues' : 'Training stops') })
}
const failures: string[] = []

async function withTestbed<T extends object>(folder: string, run: (testbed: Testbed) => Promise<T>): Promise<T> {
  const testbed = new Testbed(folder)
  const close = () => testbed.close()
  process.on('exit', close)
  try {
    const results = await Promise.race([run(testbed), testbed.failed])
    testbed.record({ results })
    return results
  } finally {
    process.off('exit', close)
    close()
  }
}

/** Runs every system under these conditions, and returns their table. */
async function compare(conditions: Conditions): Promise<string> {
  const folder = join(out, `${conditions.parameters}M-${conditions.gigabits}G`)
  const alone = await withTestbed(join(folder, 'alone'), testbed => measureAlone(testbed, python.path, conditions))
  const header = ['System', ...Object.keys(COLUMNS), 'Lines changed']
  const rows = [header, header.map(() => '---'), ['One machine alone', '1.00']]
  for (const bits of [32, 16]) rows.push([`The limit with ${bits}-bit gradients`, physicalLimit(conditions, bits / 8).toFixed(2)])
  for (const name of options.systems) {
    const system = SYSTEMS[name]!
    try {
      console.log(`\n${system.title} (${versionsOf(python.path, system.packages).join(', ')})`)
      const measurement = await withTestbed(join(folder, name), testbed => measure(testbed, system, python.path, conditions, options))
      const cells = Object.values(COLUMNS).map(format => format(measurement, alone.samplesPerSecond))
      rows.push([system.title, ...cells, String(linesChanged(system))])
    } catch (error) {
      failures.push(`${system.title} could not be run: ${(error as Error).message}`)
      rows.push([system.title, 'Not run'])
    }
  }
  return ['', describe(conditions), '', ...rows.map(row => `| ${header.map((_, i) => row[i] ?? '').join(' | ')} |`)].join('\n')
}

for (const parameters of options.parameters) {
  for (const gigabits of options.gigabits) console.log(await compare({ ...options, parameters, gigabits }))
}
if (options.kills > 0) console.log(`\nFaults: ${options.kills} of the kind ${options.fault}, one every ${options.interval} s`)
console.log(['', ...failures, `The logs and results are in ${out}`].join('\n'))
// After a failure, that run's own waits are still pending.
process.exit(failures.length === 0 ? 0 : 1)
