// `npm run test:real-programs` runs this file. docs/reference/libraries.md has the method and the results. These conditions apply too:
//
// - The suite fails above a difference of 0.001. Running statistics count as weights, so the inputs must be normalized: in the thousands,
//   their last bit exceeds that bound. Logs are compared where programs.ts names their file.
// - Both machines compute if each has run a backward pass in each of the last three steps before the power cut.
// - `TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD=1` is set for both runs.
// - Arguments such as `darts transformers-4` run only the named programs and environments.
// - With `--verify`, it judges the comparison that `mesh verify` makes with stock PyTorch instead, for the programs that are scripts.
import assert from 'node:assert/strict'
import { execFileSync } from 'node:child_process'
import { mkdirSync, readFileSync, writeFileSync } from 'node:fs'
import { join, resolve } from 'node:path'
import { Argument, Command } from 'commander'
import { networkUnavailable } from '../hosts/index.ts'
import { findPython } from '../interop/support/programs.ts'
import { Environment } from './environment.ts'
import { Pair, STEPS_BEFORE_CUT } from './pair.ts'
import { commandsOf, PROGRAMS, type Program } from './programs.ts'

/** The weights may differ from plain Python's by this part of the distance that its training has moved them. */
const TOLERANCE = 0.001
/** Both machines must have computed in this many steps before the power cut. In earlier ones, the job may still compare its options. */
const JUDGED_STEPS = 3

const names = [...new Set(PROGRAMS.flatMap(({ name, environment }) => [environment, name]))]
const command = new Command('npm run test:real-programs --')
  .description('compare programs of real libraries on two hosts with plain Python')
  .addArgument(new Argument('[names...]', 'run only these programs or environments').choices(names))
  .option('--folder <dir>', "keep the environments, plain Python's results and the jobs' logs here", 'build/real-programs')
  .option('--verify', 'count the false alarms and the false passes of mesh verify instead')
  .exitOverride(error => process.exit(error.exitCode === 0 ? 0 : 2))
  .parse()
const folder = resolve(command.opts().folder)
const wanted = command.args.length > 0 ? command.args : names
const chosen = new Set(wanted.flatMap(word => PROGRAMS.filter(({ name, environment }) => word === name || word === environment)))
const python = findPython('torch', 'trl')
const unavailable = networkUnavailable() ?? python.skip
if (unavailable) command.error(`cannot run: ${unavailable}`)

mkdirSync(join(folder, 'logs'), { recursive: true })
// The hosts cannot write to the clone, so each trainer would compile these anew.
execFileSync(python.path, ['-m', 'compileall', '-q', 'gradmesh', 'gradmesh_engine'], { cwd: join(import.meta.dirname, '../../python') })
for (const [name, programs] of Map.groupBy(chosen, program => program.environment)) {
  const environment = new Environment(folder, name)
  await environment.install(python.path)
  if (command.opts().verify) {
    for (const program of programs.filter(({ command, isRedirected }) => command === undefined && !isRedirected))
      await report(program, () => checkVerdicts(program, environment))
    continue
  }
  const pair = new Pair(environment.python)
  for (const [index, program] of programs.entries()) {
    // The processor is idle until the job has noticed the power cut. An error is reported in the next program's turn.
    const prepareNext = () => void environment.runStock(programs[index + 1] ?? program).catch(() => {})
    await report(program, () => check(program, environment, pair, prepareNext))
  }
  pair.close()
}

async function report(program: Program, judge: () => Promise<string>): Promise<void> {
  const started = performance.now()
  const verdict = await judge().catch((error: Error) => {
    process.exitCode = 1
    return `FAILED: ${error.message.slice(-3000)}`
  })
  console.log(`${program.name} (${Math.round((performance.now() - started) / 1000)} s): ${verdict}`)
}

async function checkVerdicts(program: Program, environment: Environment): Promise<string> {
  const [right, wrong] = await environment.verify(program)
  assert(right.difference === null, `a false alarm: ${JSON.stringify(right.difference)}`)
  assert(wrong.difference !== null, `a false pass: ${JSON.stringify(wrong)}`)
  const leftOut = right.notCompared ?? right.whole.parted ?? right.whole.unfinished
  return `it passes${leftOut === null ? '' : ` without ${leftOut}`}, and its mistake is found at step ${wrong.difference.step}`
}

/** Returns what the program's job has shown, and throws if that is less than the manual says. */
async function check(program: Program, environment: Environment, pair: Pair, afterCut: () => void): Promise<string> {
  const stock = await environment.runStock(program)
  let command = commandsOf(program).job
  let job = await pair.run(command, stock.project, afterCut)
  if (program.isRedirected) {
    const advised = job.text.match(/(?<=directly: )mesh train .*|mesh python train\.py/)
    assert(advised && job.code !== 0 && job.steps.flat().length === 0, `the job was not refused before its first step:\n${job.text}`)
    // test/interop/divided covers `mesh python`. This program also distributes itself, which its job's steps can show.
    command = advised[0].replace('mesh python', 'mesh run')
    job = await pair.run(command, stock.project, afterCut)
  }
  writeFileSync(join(folder, 'logs', `${program.name}.log`), job.text)
  writeFileSync(join(folder, 'logs', `${program.name}.json`), JSON.stringify(job.steps))
  assert(job.code === 0, `the job has failed:\n${job.text}`)
  const [first, second] = job.steps
  const secondSteps = command.startsWith('mesh train') ? STEPS_BEFORE_CUT : stock.steps.length
  if (second.length !== secondSteps) console.log(pair.nodeLogs())
  assert(second.length === secondSteps, `the second machine has taken ${second.length} steps:\n${job.text}`)
  assert(first.length === stock.steps.length, `the job has taken ${first.length} steps instead of ${stock.steps.length}`)

  const { distance, tensor } = await environment.distance(program.weights, [stock.results, job.results])
  const difference = distance / stock.steps.at(-1)!.distance
  const shared = second.map((step, index) => step.hasComputed && first[index].hasComputed)
  const bothCompute = shared.slice(-JUDGED_STEPS).every(Boolean)
  const work = bothCompute ? 'both machines compute' : 'the machines take turns'
  const verdict = `the weights differ by ${difference.toExponential(0)}, most in ${tensor}; ${work} (${shared.filter(Boolean).length} shared steps)`
  const parting = stock.steps.findIndex(({ distance }, index) => Math.abs(first[index].distance - distance) > 1e-4 * distance)
  assert(difference <= TOLERANCE, parting < 0 ? verdict : `${verdict}; the runs part in step ${parting + 1}`)
  assert(bothCompute || (program.mayTakeTurns && /stay whole.*--ranks/.test(job.text)), verdict)
  if (program.warning) assert.match(job.text, program.warning)
  if (program.logs) compareLogs(join(stock.results, program.logs), join(job.results, program.logs))
  return verdict
}

/** Compares the logs in two files, apart from the times and the speeds. */
function compareLogs(...paths: [string, string]): void {
  const [expected, actual] = paths.map((path): Record<string, number>[] => JSON.parse(readFileSync(path, 'utf8')).log_history)
  assert(expected.length > 0 && actual.length === expected.length, `the job has ${actual.length} logs instead of ${expected.length}`)
  for (const [index, entry] of expected.entries())
    for (const [name, value] of Object.entries(entry).filter(([name]) => !/time$|_per_second$/.test(name))) {
      const logged = actual[index][name]
      assert(Math.abs(logged - value) <= TOLERANCE * Math.abs(value) + 1e-6, `step ${entry.step} logs ${name} as ${logged}, not ${value}`)
    }
}
