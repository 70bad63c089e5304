import { existsSync, globSync, mkdirSync, readFileSync, statSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { root, step, tap } from './steps.ts'

/** Runs tap with these arguments. If a test fails, this prints the failures again and exits with tap's code. */
export function runTap(args: string[]): void {
  // Freshly installed, tap carries plugins that every test file would load, whatever .taprc says: it has to be built once without. The mark
  // goes with node_modules.
  const built = join(root, 'node_modules/.cache/gradmesh/tap-built')
  const wanted = readFileSync(join(root, '.taprc'), 'utf8')
  if (!existsSync(built) || readFileSync(built, 'utf8') !== wanted) {
    step(tap, ['build'])
    mkdirSync(dirname(built), { recursive: true })
    writeFileSync(built, wanted)
  }
  // tap notes every file that a process loads, for coverage and `--changed`, and looks for all source maps anew at each: that takes longer than most tests.
  // Its runner overwrites the variable that says which to leave out, so each process sets it for itself.
  const untracked = "--import=data:text/javascript,process.env._TAPJS_PROCESSINFO_EXCLUDE_='/./'"
  process.env['NODE_OPTIONS'] = `${process.env['NODE_OPTIONS'] ?? ''} ${untracked}`.trim()
  const started = Date.now()
  process.on('exit', code => {
    if (code !== 0) repeatFailures(started)
  })
  step(tap, args)
}

/** What failed stands among tens of thousands of lines: here it is once more, at the end, with what the file said of its seeds. */
function repeatFailures(started: number): void {
  const results = join(root, '.tap/test-results')
  for (const file of globSync('**/*.tap', { cwd: results }).sort()) {
    if (statSync(join(results, file)).mtimeMs < started) continue
    const failures = failuresIn(readFileSync(join(results, file), 'utf8'))
    if (failures.length === 0) continue
    console.log(`\nfailed: ${file.slice(0, -'.tap'.length)}\n${failures.slice(0, 80).join('\n')}`)
  }
}

/** @returns the lines of a TAP text that tell of failures: `not ok`, the diagnostics behind it, and comments that name a seed */
function failuresIn(tap: string): string[] {
  const told: string[] = []
  let failed = false
  let diagnostics = false
  for (const line of tap.split('\n')) {
    const text = line.trim()
    if (text.startsWith('not ok ')) failed = true
    else if (failed && text === '---') diagnostics = true
    else if (!diagnostics) failed = false
    if (failed || /^# .*\bseed\b/i.test(text)) told.push(line)
    if (text === '...') failed = diagnostics = false
  }
  return told.some(line => line.trim().startsWith('not ok ')) ? told : []
}
