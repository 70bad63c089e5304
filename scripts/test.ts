// `npm test` and the scripts of the other suites below, such as `test:faults`, run this file with the name of their suite.
import { globSync } from 'node:fs'
import { relative, resolve } from 'node:path'
import { dieWithRelauncher } from '../cli/relaunch.mjs'
import { biome, fail, parseCommandLine, root, step, tsc } from './steps.ts'
import { isolateEnvironment } from './test-environment.ts'
import { isUnitTest } from './test-files.ts'
import { PYTHON_TESTS, runPytest } from './test-python.ts'
import { PROCESS_TIMEOUT_MINUTES, runTests } from './test-runner.ts'

const USAGE = `usage: npm run SUITE -- [--jobs N] [--minutes M] [--retry] [--no-skips] [--except FILE] [--shard K/N] [PREFIX …]
  PREFIX      run only the files whose path starts with this, such as test/mesh
  --jobs N    the number of test processes that run at the same time
  --minutes M the time after which a test process is killed; the default is ${PROCESS_TIMEOUT_MINUTES}
  --retry     give a failed TypeScript file that uses processes or sockets one more attempt with the same seed
  --no-skips  count a skipped test as a failure
  --except F  leave out this test file or folder; may be repeated
  --shard K/N run every Nth file, beginning with the Kth`

/** Data formats, ONNX models, inference, studies and plugins. Unless a path asks for more, `npm test` has only their unit tests. */
const SIDE_FEATURES = [
  /^test\/(datasets|models|inference|training\/(model|plugins)|experiments(?!\/compare\/compare\.))\//,
  /^test\/(processes\/(caffe|deploy|plugins|native-build|backup-workers)|cli\/(sweep|pack|upload))\.test/
]

const isSideTest = (file: string): boolean => SIDE_FEATURES.some(pattern => pattern.test(file)) && !isUnitTest(file)
const isPython = (file: string): boolean => file.endsWith('.py')

/**
 * Tests with real nodes mostly wait for timeouts, so more of them run at once than a small machine has cores. A fault test keeps a job
 * training while it waits, and the jobs of five such tests alone would fill two cores.
 */
const suites: Record<string, { jobs: number; includes(file: string): boolean }> = {
  default: { jobs: 5, includes: file => !/^test\/(faults|interop|cuda|pretrained|deployment|hadoop)\//.test(file) },
  unit: { jobs: 3, includes: file => !isPython(file) && isUnitTest(file) },
  side: { jobs: 3, includes: isSideTest },
  python: { jobs: 1, includes: isPython },
  faults: { jobs: 4, includes: file => file.startsWith('test/faults/') },
  interop: { jobs: 3, includes: file => file.startsWith('test/interop/') },
  cuda: { jobs: 2, includes: file => file.startsWith('test/cuda/') },
  pretrained: { jobs: 1, includes: file => file.startsWith('test/pretrained/') },
  deployment: { jobs: 2, includes: file => file.startsWith('test/deployment/') },
  hadoop: { jobs: 1, includes: file => file.startsWith('test/hadoop/') }
}

dieWithRelauncher()
const { values, positionals } = parseCommandLine(USAGE, {
  jobs: { type: 'string' },
  minutes: { type: 'string', default: String(PROCESS_TIMEOUT_MINUTES) },
  except: { type: 'string', multiple: true, default: [] as string[] },
  shard: { type: 'string', default: '1/1' },
  retry: { type: 'boolean', default: false },
  'no-skips': { type: 'boolean', default: false }
})
const [name = 'default', ...paths] = positionals
const suite = suites[name] ?? fail(`there is no suite named '${name}'; choose one of ${Object.keys(suites).join(', ')}`)
const jobs = Number(values.jobs ?? suite.jobs)
if (!Number.isInteger(jobs) || jobs < 1) fail(`--jobs must be a positive integer, not '${values.jobs}'`)
const minutes = Number(values.minutes)
if (!Number.isInteger(minutes) || minutes < 1) fail(`--minutes must be a positive integer, not '${values.minutes}'`)
const [shard = 0, shards = 0] = /^\d+\/\d+$/.test(values.shard) ? values.shard.split('/').map(Number) : []
if (shard < 1 || shard > shards) fail(`--shard must name one of several parts, such as 2/6, not '${values.shard}'`)

const all = globSync(['test/**/*.test.ts', `${PYTHON_TESTS}/**/test_*.py`], { cwd: root }).sort()
const whole = all.filter(file => suite.includes(file) && !(name === 'default' && isSideTest(file)))
const chosen = paths.length === 0 ? whole : [...new Set(paths.flatMap(filesUnder))]
const excluded = values.except.flatMap(filesUnder)
const files = chosen.filter(file => !excluded.includes(file)).filter((_, i) => i % shards === shard - 1)
if (name === 'default' && paths.length === 0) {
  step(biome, ['check', '--error-on-warnings', '.'])
  for (const project of ['tsconfig.json', 'web/dashboard/app/tsconfig.json']) step(tsc, ['--noEmit', '-p', project])
}
isolateEnvironment()
const options = { jobs, minutes, retry: values.retry, allowSkips: !values['no-skips'] }
const pythonFiles = files.filter(isPython)
const nodeFiles = files.filter(file => !isPython(file))
if (nodeFiles.length > 0 && !(await runTests(nodeFiles, options))) process.exitCode = 1
if (pythonFiles.length > 0 && !(await runPytest(pythonFiles, options))) process.exitCode = 1

/** A file that is named in full runs whichever suite it belongs to. */
function filesUnder(path: string): string[] {
  const prefix = relative(root, resolve(root, path))
  const found = all.filter(file => file === prefix || (file.startsWith(prefix) && suite.includes(file)))
  return found.length > 0
    ? found
    : fail(`no test of this suite has a path that starts with ${path}; give a file, or a folder such as test/mesh`)
}
