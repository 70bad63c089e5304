// `npm run test:repeat` runs test files repeatedly to find flaky ones. Files that start processes run 30 times, each time in a new process.
// The others run 100 times, with many runs per process. The script can be interrupted: a file's passed runs count until its code changes.
import { globSync, mkdirSync, writeFileSync } from 'node:fs'
import { availableParallelism, cpus } from 'node:os'
import { dirname, join } from 'node:path'
import { setTimeout as pause } from 'node:timers/promises'
import { dieWithRelauncher } from '../cli/relaunch.mjs'
import { Repeated } from './repeated.ts'
import { fail, parseCommandLine, root } from './steps.ts'
import { startsProcesses } from './test-files.ts'
import { PROCESS_TIMEOUT_MINUTES, runNode } from './test-runner.ts'

const usage = `usage: npm run test:repeat -- [--times N] [--process-times N] [--jobs N] [--keep-going] [--anew] [--list] [PATTERN …]
  PATTERN            run only the files whose path contains a pattern, in the order of the patterns
  --times N          the number of runs of a file that starts no process (100)
  --process-times N  the number of runs of a file that starts processes (30)
  --jobs N           the maximum number of concurrent files (8); more than one per core run only while cores are idle
  --keep-going       continue to run a file after it has failed
  --anew             discard the record of earlier runs
  --list             only print each file and its number of remaining runs`

interface Failure {
  file: string
  run: number
  output: string
}

const { values, positionals } = parseCommandLine(usage, {
  times: { type: 'string', default: '100' },
  'process-times': { type: 'string', default: '30' },
  jobs: { type: 'string', default: '8' },
  'keep-going': { type: 'boolean', default: false },
  anew: { type: 'boolean', default: false },
  list: { type: 'boolean', default: false }
})
const times = count('times')
const processTimes = count('process-times')
const jobs = count('jobs')

/** The number of runs in the first process, for a file that starts no processes itself. */
const FIRST_PROCESS_RUNS = 5
/** Later processes take as many runs as fit into this many milliseconds, because loading modules takes longer than most tests. */
const PROCESS_TIME_MS = 150_000
/** The limit on runs per process. tap keeps all assertions in memory and slows down as they accumulate. */
const MAX_RUNS_PER_PROCESS = 20
/** Many tests mostly wait for timeouts. Another file starts if the cores were idle for this fraction of the interval. */
const IDLE = { share: 0.12, over: 4_000 }

const repeated = new Repeated(values.anew)
const all = globSync('test/**/*.test.ts', { cwd: root }).sort()
const chosen = positionals.length === 0 ? all : positionals.flatMap(pattern => all.filter(file => file.includes(pattern)))
const files = [...new Set(chosen)].map(file =>
  startsProcesses(file)
    ? { file, times: processTimes, alone: true, before: repeated.of(file, ['cli/main.ts']) }
    : { file, times, alone: false, before: repeated.of(file, []) }
)
if (files.length === 0) fail(`no test file's path contains ${positionals.join(' or ')}`)

if (values.list) {
  for (const { file, times, before } of files) console.log(`${String(Math.max(0, times - before)).padStart(4)}  ${file}`)
} else {
  dieWithRelauncher()
  await repeat()
}

async function repeat(): Promise<void> {
  const failures: Failure[] = []
  /** The number of completed runs of each file in progress. */
  const under = new Map<string, number>()
  for (const signal of ['SIGINT', 'SIGTERM'] as const) {
    process.on(signal, () => {
      for (const [file, runs] of under) console.log(`interrupted: ${file} after ${runs} runs`)
      process.exit(130)
    })
  }
  const repeatFile = async (next: (typeof files)[number]): Promise<void> => {
    const started = performance.now()
    let failed = 0
    let runs = next.before
    while (runs < next.times && (failed === 0 || values['keep-going'])) {
      const done = runs - next.before
      const fitting = done === 0 ? FIRST_PROCESS_RUNS : Math.ceil((done * PROCESS_TIME_MS) / (performance.now() - started))
      const together = next.alone ? 1 : Math.min(fitting, MAX_RUNS_PER_PROCESS, next.times - runs)
      runs += together
      const output = await run(next.file, together)
      under.set(next.file, runs)
      repeated.note(next.file, output === undefined && failed === 0 ? runs : 0)
      if (output === undefined) continue
      failed++
      failures.push({ file: next.file, run: runs, output })
      console.log(`\nnot ok ${next.file}, by run ${runs}\n${lastLines(output)}\nfull output: ${keep(next.file, runs, output)}\n`)
    }
    under.delete(next.file)
    const seconds = ((performance.now() - started) / 1000).toFixed(0)
    console.log(`${failed === 0 ? 'ok' : `NOT OK, ${failed} times,`} ${next.file}: ${runs} runs in ${seconds} s`)
  }
  const running = new Set<Promise<unknown>>()
  for (const next of files.filter(({ before, times }) => before < times)) {
    while (running.size >= Math.min(jobs, availableParallelism())) {
      if ((await idleShare(running)) > IDLE.share && running.size < jobs) break
    }
    const work: Promise<unknown> = repeatFile(next).finally(() => running.delete(work))
    running.add(work)
  }
  await Promise.all(running)
  for (const { file, run, output } of failures) console.log(`failed: ${file}, run ${run}${seeds(output)}`)
  process.exitCode = failures.length === 0 ? 0 : 1
}

/** Returns the fraction of CPU time that is idle over the next few seconds, or until one of `running` ends. */
async function idleShare(running: Iterable<Promise<unknown>>): Promise<number> {
  const idle = () => cpus().reduce((sum, { times }) => sum + times.idle, 0) / cpus().length
  const before = idle()
  await Promise.race([pause(IDLE.over, undefined, { ref: false }), ...running])
  return (idle() - before) / IDLE.over
}

/** Runs a file `times` times in one process. Returns its output if it failed, and otherwise undefined. */
async function run(file: string, times: number): Promise<string | undefined> {
  const lines: string[] = []
  const problem = await runNode(times === 1 ? [file] : ['scripts/again.ts', file, String(times)], times * PROCESS_TIMEOUT_MINUTES, line =>
    lines.push(line)
  )
  return problem === undefined ? undefined : [...lines, problem].join('\n')
}

/** Saves a failed run's output and returns its path. A crash message may be far from any assertion, and may not recur for hours. */
function keep(file: string, run: number, output: string): string {
  const path = join(root, '.tap/repeat', `${file}.${run}.txt`)
  mkdirSync(dirname(path), { recursive: true })
  writeFileSync(path, output)
  return path
}

function seeds(output: string): string {
  const found = new Set(output.match(/\bseed\b[ :=]*['"]?[\w.-]+/gi) ?? [])
  return found.size === 0 ? '' : ` (${[...found].slice(0, 5).join(', ')})`
}

function lastLines(output: string): string {
  // This collects the failed assertions with their diagnostics, and the summary at the end of the output.
  const lines = output.split('\n')
  const failed = lines.flatMap((line, i) => (/^\s*not ok /.test(line) ? lines.slice(i, i + 30) : []))
  return [...failed.slice(0, 120), ...lines.slice(-20)].join('\n')
}

function count(name: 'times' | 'process-times' | 'jobs'): number {
  const text = values[name]
  if (!/^[1-9]\d{0,5}$/.test(text)) fail(`--${name} must be a positive integer, not ${text}`)
  return Number(text)
}
