// `npm run bench -- elastic` runs ports of one training script on gradmesh, torchft, Hivemind, Ray Train and torchrun under the same kills.
// docs/internals/chaos.md explains the method.
import { mkdtempSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join, resolve } from 'node:path'
import { Command, Option } from 'commander'
import { integer } from '../test/chaos/options.ts'
import { percent } from '../test/chaos/progress.ts'
import { Testbed } from '../test/chaos/testbed.ts'
import { networkUnavailable } from '../test/hosts/index.ts'
import { findPython } from '../test/interop/programs.ts'
import { linesChanged, type Measurement, measure, ORPHAN_SECONDS, type Schedule, versionsOf } from './elastic/measure.ts'
import { SYSTEMS } from './elastic/systems.ts'

const names = Object.keys(SYSTEMS)
const program = new Command('npm run bench -- elastic')
  .description('train one script on several systems while nodes are killed and replaced (docs/internals/chaos.md)')
  .addOption(new Option('--systems <name...>', 'the systems to run').choices(names).default(names))
  .option('--nodes <n>', 'the number of nodes that train', integer(3, 6), 3)
  .option('--kills <n>', 'the number of kills for each system', integer(1, 1000), 2)
  .option('--interval <seconds>', 'the time between two kills', integer(1, 3600), 60)
  .option('--baseline <seconds>', 'how long to measure the undisturbed speed', integer(5, 3600), 15)
  .option('--out <dir>', 'the folder for logs and results (default: a temporary one)')
  .exitOverride(error => process.exit(error.exitCode === 0 ? 0 : 2))
  .parse()
const options = program.opts<Schedule & { systems: string[]; out?: string }>()
const python = findPython('torch', 'numpy')
const unavailable = networkUnavailable() ?? python.skip
if (unavailable) program.error(`cannot run: ${unavailable}`)
const out = options.out === undefined ? mkdtempSync(join(tmpdir(), 'gradmesh-elastic-')) : resolve(options.out)
for (const signal of ['SIGINT', 'SIGTERM', 'SIGHUP']) process.on(signal, () => process.exit(1))

const COLUMNS: Record<string, (measurement: Measurement) => string> = {
  'Undisturbed samples/s': m => m.samplesPerSecond.toFixed(0),
  Goodput: m => percent(m.goodput),
  'Longest stall': m => `${m.longestStallSeconds.toFixed(1)} s`,
  'Samples lost': m => m.lost.toLocaleString('en-US'),
  'Samples repeated': m => m.repeated.toLocaleString('en-US'),
  Distance: m => m.distance.toExponential(1),
  'Distance before the kills': m => m.beforeKills.distance.toExponential(1),
  'If it dies with the first node': m => (m.survivesCoordinator ? 'Training continues' : `Stopped for the ${ORPHAN_SECONDS} s observed`)
}

async function run(name: string): Promise<Measurement> {
  const testbed = new Testbed(join(out, name))
  const close = () => testbed.close()
  process.on('exit', close)
  try {
    const measurement = await Promise.race([measure(testbed, name, python.path, options), testbed.failed])
    testbed.record({ ...measurement })
    return measurement
  } finally {
    close()
  }
}

const figures = Object.keys(COLUMNS)
const header = ['System', 'Lines changed', ...figures.slice(0, -1), 'Coordinator kept alive', ...figures.slice(-1)]
const rows = [header, header.map(() => '---')]
const failures: string[] = []
for (const name of options.systems) {
  const { title, packages, coordinator } = SYSTEMS[name]!
  console.log(`\n${title}`)
  let cells = figures.map(() => 'Not run')
  try {
    console.log(
      versionsOf(python.path, packages)
        .map((version, i) => `${packages[i]} ${version}`)
        .join(', ')
    )
    const measurement = await run(name)
    cells = Object.values(COLUMNS).map(format => format(measurement))
  } catch (error) {
    failures.push(`${title} could not be run: ${(error as Error).message}`)
    console.log(failures.at(-1))
  }
  rows.push([title, String(linesChanged(name)), ...cells.slice(0, -1), coordinator, ...cells.slice(-1)])
}
console.log(`\n${options.nodes} nodes; kills: ${options.kills}, one every ${options.interval} s\n`)
for (const row of rows) console.log(`| ${row.join(' | ')} |`)
console.log(['', ...failures, `The logs and results are in ${out}`].join('\n'))
// After a failure, that run's own waits are still pending.
process.exit(failures.length === 0 ? 0 : 1)
