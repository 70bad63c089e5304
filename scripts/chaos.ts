// `npm run test:chaos` runs real nodes in network namespaces under faults. docs/internals/chaos.md explains the method.
import { mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join, resolve } from 'node:path'
import { Argument, Command } from 'commander'
import { runFaults } from '../test/chaos/faults.ts'
import { type KillOptions, runKills } from '../test/chaos/kills.ts'
import { integer } from '../test/chaos/options.ts'
import { runScale } from '../test/chaos/scale.ts'
import { runScript } from '../test/chaos/script.ts'
import { Testbed } from '../test/chaos/testbed.ts'
import { networkUnavailable } from '../test/hosts/index.ts'

const RUNS = { faults: runFaults, kills: runKills, scale: runScale, script: runScript }

const program = new Command('npm run test:chaos --')
  .description('run real nodes in network namespaces under faults (docs/internals/chaos.md)')
  .addArgument(new Argument('[run]', 'what to run').choices(Object.keys(RUNS)).default('faults'))
  .option('--seed <text>', 'the seed of the schedule', '1')
  .option('--minutes <n>', 'faults: the length of the run; 3 covers every kind of fault', integer(1, 1440), 3)
  .option('--kills <n>', 'kills: the number of kills', integer(1, 5000), 20)
  .option('--interval <seconds>', 'kills: the time between two kills', integer(1, 3600), 15)
  .option('--baseline <seconds>', 'kills: how long to measure the undisturbed speed', integer(5, 3600), 60)
  .option('--nodes <n>', 'scale: the number of nodes', integer(2, 250), 32)
  .option('--out <dir>', 'the folder for logs and results (default: a temporary one, which is kept only after a failure)')
  .exitOverride(error => process.exit(error.exitCode === 0 ? 0 : 2))
  .parse()
const options = program.opts<KillOptions & { minutes: number; nodes: number; out?: string }>()
const unavailable = networkUnavailable()
if (unavailable !== undefined) program.error(`cannot run: ${unavailable}`)

const testbed = new Testbed(options.out === undefined ? mkdtempSync(join(tmpdir(), 'gradmesh-chaos-logs-')) : resolve(options.out))
process.on('exit', () => testbed.close())
// The network would exit at once, before the diagnostics are saved.
for (const signal of ['SIGINT', 'SIGTERM', 'SIGHUP'])
  process.removeAllListeners(signal).on(signal, () => testbed.fail(new Error(`interrupted by ${signal}`)))

const run = RUNS[program.processedArgs[0] as keyof typeof RUNS]
const violations = await Promise.race([run(testbed, options), testbed.failed]).catch(async (error: Error) => {
  await testbed.saveDiagnostics()
  return [error.message]
})
for (const violation of violations.slice(0, 20)) testbed.log(`violation: ${violation}`)
testbed.record({ violations })
testbed.log(violations.length === 0 ? 'PASSED' : `FAILED with seed ${options.seed}`)
testbed.close()
if (violations.length === 0 && options.out === undefined) rmSync(testbed.out, { recursive: true, maxRetries: 10 })
else console.log(`The logs and results are in ${testbed.out}`)
// After a failure, the run's own waits are still pending.
process.exit(violations.length === 0 ? 0 : 1)
