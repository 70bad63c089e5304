// Runs test files and reports one line for each. The tests use tap's library but not tap's runner, which starts a process per file and puts
// a module loader into every process that a test starts. Together those took more time than the tests did.
import { spawn, spawnSync } from 'node:child_process'
import { once } from 'node:events'
import { mkdirSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import pLimit from 'p-limit'
import { testSeed } from '../test/seed.ts'
import { root } from './steps.ts'
import { dependsOnTiming, startsProcesses } from './test-files.ts'

export interface RunOptions {
  /** The number of processes that run at the same time. */
  jobs: number
  /** The time after which a process is killed. */
  minutes: number
  /** Whether a failed file that depends on timing runs once more, by itself and with the same seed, after all others. */
  retry: boolean
  allowSkips: boolean
}

interface Result {
  file: string
  ok: boolean
  seconds: number
  /** The file's TAP output, mixed with what it wrote to stderr. */
  output: string
}

/** These files start first, in this order, so that a run does not end with one long file on an idle machine. */
const LONGEST = [
  ...['strategies', 'counts-asynchronous', 'counts-synchronous', 'failed-runs', 'stalls', 'handover', 'kill', 'mixed-releases'],
  ...['embedded-command', 'counter', 'leave', 'early-stop', 'discovery', 'equivalence', 'model-file', 'fashion-mnist', 'python']
]
/** tap ends a test that hangs. This limit is for a process whose event loop is blocked. */
export const PROCESS_TIMEOUT_MINUTES = 25
/** A process that a test left behind can keep the output pipe open forever. */
const OUTPUT_DRAIN_MS = 2000
/** The tests allocate many short-lived objects, and V8's default size makes them spend more time in garbage collection. */
const LARGE_YOUNG_GENERATION = '--min-semi-space-size=32'
const MAX_FAILURE_LINES = 120
const SHARING_HINT = 'Unit test files share processes. If one passes by itself, look at what the files before it leave behind.'

/**
 * Runs test files, given by their paths from the root of the repository, and returns whether all passed.
 *
 * A file that starts processes gets a process of its own. The others are dealt out to `jobs` shared processes, which load each module
 * once. The assignment depends only on the list of files, so running the same command repeats it.
 */
export async function runTests(files: string[], { jobs, minutes, retry, allowSkips }: RunOptions): Promise<boolean> {
  const seed = testSeed(seedOfCommit)
  process.env['GRADMESH_TEST_SEED'] = String(seed)
  const results = new Map<string, Result>()
  const record = (result: Result): void => {
    const judged = { ...result, ok: result.ok && (allowSkips || skipsIn(result.output).length === 0) }
    results.set(result.file, judged)
    report(judged)
  }
  const failures = (): Result[] => [...results.values()].filter(result => !result.ok)

  const separate = files.filter(startsProcesses)
  const shared = files.filter(file => !separate.includes(file))
  const longest = LONGEST.flatMap(name => separate.filter(file => file.endsWith(`/${name}.test.ts`)))
  const groups = [
    ...longest.map(file => [file]),
    ...Array.from({ length: Math.min(jobs, shared.length) }, (_, group) => shared.filter((_, i) => i % jobs === group)),
    ...separate.filter(file => !longest.includes(file)).map(file => [file])
  ]
  await pLimit(jobs).map(groups, group => (group.length === 1 ? runAlone(group[0], minutes, record) : runTogether(group, minutes, record)))

  const retried = retry ? failures().filter(({ file }) => dependsOnTiming(file)) : []
  for (const failure of retried) {
    printFailure(failure)
    console.log(`\nrunning ${failure.file} once more`)
    await runAlone(failure.file, minutes, record)
  }
  for (const failure of failures()) printFailure(failure)
  console.log()
  for (const { file } of retried) if (results.get(file)?.ok) console.log(`passed at the second attempt: ${file}`)
  for (const { file } of failures()) console.log(`failed: ${file}`)
  if (failures().some(({ file }) => groups.some(group => group.length > 1 && group.includes(file)))) console.log(SHARING_HINT)
  console.log(`files: ${results.size - failures().length} passed, ${failures().length} failed, with GRADMESH_TEST_SEED=${seed}`)
  return failures().length === 0
}

/** Returns the seed that CI uses for the committed code. A copy without Git has a fixed one. */
function seedOfCommit(): number {
  const { status, stdout } = spawnSync('bash', ['.ci/seed.sh'], { cwd: root, encoding: 'utf8' })
  return status === 0 ? Number(stdout) : 1
}

async function runAlone(file: string, minutes: number, record: (result: Result) => void): Promise<void> {
  const started = performance.now()
  const lines: string[] = []
  const problem = await runNode([file], minutes, line => lines.push(line))
  record({ file, ok: problem === undefined, seconds: (performance.now() - started) / 1000, output: [...lines, problem ?? ''].join('\n') })
}

/** Runs files in one process. If it dies, the file that was running fails, and the remaining files get a new process. */
async function runTogether(files: string[], minutes: number, record: (result: Result) => void): Promise<void> {
  const results: Result[] = []
  let lines: string[] = []
  let started = performance.now()
  const finishFile = (ok: boolean): void => {
    const result = { file: files[results.length], ok, seconds: (performance.now() - started) / 1000, output: lines.join('\n') }
    results.push(result)
    record(result)
    lines = []
    started = performance.now()
  }
  const problem = await runNode([LARGE_YOUNG_GENERATION, 'scripts/test-together.ts', ...files], minutes, line => {
    lines.push(line)
    const [, verdict, file] = /^(ok|not ok) \d+ - (\S+)/.exec(line) ?? []
    if (file !== undefined && file === files[results.length]) finishFile(verdict === 'ok')
  })
  lines.push(problem ?? '')
  if (results.length < files.length) {
    finishFile(false)
    if (results.length < files.length) await runTogether(files.slice(results.length), minutes, record)
  } else if (problem !== undefined && results.every(result => result.ok)) {
    // Some file left an error or an open handle behind. Separate processes show which one.
    console.log(`a shared process failed after its last file, so its files run again one by one:\n${lines.join('\n')}`)
    for (const file of files) await runAlone(file, minutes, record)
  }
}

/** Runs Node.js and passes on each line of its output. Returns how it failed, or undefined if it succeeded. */
export async function runNode(args: string[], minutes: number, onLine: (line: string) => void): Promise<string | undefined> {
  return await runProgram(process.execPath, args, { minutes, cwd: root, env: { TAP_TIMEOUT: process.env['TAP_TIMEOUT'] ?? '600' } }, onLine)
}

/** Like {@link runNode}, for any program. `env` is added to the environment of this process. */
export async function runProgram(
  program: string,
  args: string[],
  { minutes, cwd, env }: { minutes: number; cwd: string; env: Record<string, string> },
  onLine: (line: string) => void
): Promise<string | undefined> {
  const child = spawn(program, args, {
    cwd,
    env: { ...process.env, ...env },
    stdio: ['ignore', 'pipe', 'pipe'],
    timeout: Math.min(minutes * 60_000, 2 ** 31 - 1),
    killSignal: 'SIGKILL'
  })
  for (const stream of [child.stdout, child.stderr]) {
    let partial = ''
    stream.setEncoding('utf8').on('data', (text: string) => {
      const lines = (partial + text).split('\n')
      partial = lines.pop() ?? ''
      for (const line of lines) onLine(line)
    })
    stream.on('end', () => partial !== '' && onLine(partial))
  }
  const closed = once(child, 'close')
  const [code, signal] = await once(child, 'exit')
  await Promise.race([closed, sleep(OUTPUT_DRAIN_MS, undefined, { ref: false })])
  child.stdout.destroy()
  child.stderr.destroy()
  return code === 0 ? undefined : `the process ended with ${signal ?? `exit code ${code}`}`
}

function report({ file, ok, seconds, output }: Result): void {
  mkdirSync(dirname(join(root, outputPath(file))), { recursive: true })
  writeFileSync(join(root, outputPath(file)), output)
  console.log(`${ok ? 'ok    ' : 'FAILED'} ${seconds.toFixed(1).padStart(6)} s  ${file}`)
  for (const skip of skipsIn(output)) console.log(`                 skipped: ${skip}`)
}

function outputPath(file: string): string {
  return `.tap/test-results/${file}.tap`
}

function skipsIn(output: string): string[] {
  return [...output.matchAll(/^ *(?:ok \d+(?: - )?|1\.\.0)(.*?) # SKIP ?(.*)$/gm)].map(([, name, reason]) => `${name} (${reason})`)
}

/** Prints a file's failed assertions with their diagnostics and its seeds. After a crash it prints the end of the output. */
function printFailure({ file, output }: Result): void {
  const assertions = output.match(/^( *)not ok .*(?:\n\1 {2}---\n[\s\S]*?\n\1 {2}\.\.\.$)?/gm)
  const seeds = output.match(/^ *# .*\bseed\b.*$/gim) ?? []
  const lines = assertions?.join('\n').split('\n').slice(0, MAX_FAILURE_LINES) ?? output.split('\n').slice(-MAX_FAILURE_LINES / 2)
  console.log([`\n${file} failed; its whole output is in ${outputPath(file)}`, ...seeds.slice(0, 10), ...lines].join('\n'))
}
