// `npm run bench -- time-to-accuracy` trains LeNet on Fashion-MNIST with gradmesh in several setups and with DL4J on Spark, and measures the
// time to a test accuracy. bench/README.md explains the method. The exit code is 1 if a run fails or misses the target.
import { mkdtempSync, rmSync } from 'node:fs'
import { cpus, tmpdir } from 'node:os'
import { join } from 'node:path'
import { Command, Option } from 'commander'
import { integer } from '../test/chaos/options.ts'
import { buildDl4j, runDl4j } from './time-to-accuracy/dl4j.ts'
import { runGradmesh, type Setup, sparkPython } from './time-to-accuracy/gradmesh.ts'
import { describe, type Row, resultOf, table } from './time-to-accuracy/report.ts'
import { BATCH, dataset, type Plan, type Run, WORKERS } from './time-to-accuracy/task.ts'

const SETUPS: Record<string, Omit<Setup, 'strategy'> & { title: string }> = {
  trainer: { title: '1 trainer', place: 'node', trainers: 1 },
  node: { title: `${WORKERS} trainers in one node`, place: 'node', trainers: WORKERS },
  nodes: { title: `${WORKERS} nodes`, place: 'nodes', trainers: WORKERS },
  spark: { title: `${WORKERS} nodes under Spark`, place: 'spark', trainers: WORKERS }
}
const QUICK = { target: 50, samples: 3840, interval: 1280, averaging: ['5'], seeds: 1, testImages: 1000 }

const names = [...Object.keys(SETUPS), 'dl4j']
const program = new Command('npm run bench -- time-to-accuracy')
  .description('measure the time to a test accuracy on Fashion-MNIST, beside DL4J on Spark (bench/README.md)')
  .addOption(new Option('--setups <name...>', 'the setups to run').choices(names).default(names))
  .option('--strategies <name...>', "gradmesh's strategies", ['allreduce', 'gossip'])
  .option('--averaging <batches...>', "DL4J's averaging frequencies", ['25', '50'])
  .option('--target <percent>', 'the test accuracy to reach', integer(1, 100), 83)
  .option('--samples <n>', 'the number of samples that each run trains on', integer(1, 6_000_000), 38_400)
  .option('--interval <n>', 'the number of samples between two snapshots', integer(1, 6_000_000), 6400)
  .option('--test-images <n>', 'the number of test images', integer(1, dataset.test.count), dataset.test.count)
  .option('--seeds <n>', 'the number of seeds', integer(1, 100), 3)
  .addOption(new Option('--quick', 'check with short runs and a low target that everything works').implies(QUICK))
  .exitOverride(error => process.exit(error.exitCode === 0 ? 0 : 2))
  .parse()
const { setups, strategies, averaging, target, samples, interval, testImages, seeds } = program.opts<
  typeof QUICK & { setups: string[]; strategies: string[] }
>()
const frequencies = setups.includes('dl4j') ? averaging.map(Number) : []
if (samples % interval !== 0) program.error(`--samples must be a multiple of --interval (${interval}), not ${samples}`)
for (const frequency of [1, ...frequencies]) {
  if (!Number.isInteger(frequency) || frequency < 1) program.error(`--averaging takes positive whole numbers, not ${averaging.join(' ')}`)
  const round = WORKERS * BATCH * frequency
  if (interval % round !== 0) program.error(`--interval must be a multiple of the ${round} samples of one round, not ${interval}`)
}
if (setups.includes('spark') && sparkPython.skip) program.error(`cannot run: ${sparkPython.skip}`)

const folder = mkdtempSync(join(tmpdir(), 'gradmesh-dl4j-'))
process.on('exit', () => rmSync(folder, { recursive: true, force: true }))
const rows: (Row & { run(plan: Plan): Promise<Run> })[] = []
for (const [name, setup] of Object.entries(SETUPS)) {
  for (const strategy of setups.includes(name) ? strategies : []) {
    rows.push({
      title: `${setup.title}, \`${strategy}\``,
      isDl4j: false,
      results: [],
      run: plan => runGradmesh({ ...setup, strategy }, plan)
    })
  }
}
console.log(`${cpus()[0]?.model}, ${cpus().length} cores; the target is ${target} % on ${testImages} test images`)
if (frequencies.length > 0) {
  const dl4j = await buildDl4j(folder).catch(error => program.error(error.message))
  console.log(`DL4J uses ND4J's ${dl4j.backend} build`)
  for (const frequency of frequencies) {
    const title = `DL4J on ${WORKERS} executors, averaging every ${frequency} batches`
    rows.push({ title, isDl4j: true, results: [], run: plan => runDl4j(dl4j, frequency, plan) })
  }
}

for (let seed = 1; seed <= seeds; seed++) {
  console.log(`\nSeed ${seed}`)
  for (const { title, results, run } of rows) {
    try {
      const result = await resultOf(await run({ seed, samples, interval }), target / 100, testImages)
      results.push(result)
      console.log(`${title}: ${describe(result)}`)
      if (!Number.isFinite(result.seconds)) process.exitCode = 1
    } catch (error) {
      console.log(`${title} failed: ${(error as Error).message}`)
      process.exitCode = 1
    }
  }
  console.log(`\n${table(rows)}`)
}
