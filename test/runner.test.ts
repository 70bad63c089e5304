// Runs the test runner on files that fail at their first attempt.
import { spawnSync } from 'node:child_process'
import { readFileSync } from 'node:fs'
import { join, relative } from 'node:path'
import t, { type Test } from 'tap'
import { root } from '../scripts/steps.ts'

const FAILS_ONCE = `
import { appendFileSync, existsSync } from 'node:fs'
import { testSeed } from ${JSON.stringify(join(root, 'test/seed.ts'))}
const log = new URL('attempts', import.meta.url)
process.exitCode = existsSync(log) ? 0 : 1
const { GRADMESH_INVITE: invite, SLURM_JOB_ID: slurm, GRADMESH_PYTHON: python } = process.env
appendFileSync(log, JSON.stringify({ seed: testSeed(), invite, slurm, python }) + '\\n')
`
const RUNNER = `
import { isolateEnvironment } from './scripts/test-environment.ts'
import { runTests } from './scripts/test-runner.ts'
isolateEnvironment()
process.exitCode = (await runTests([process.argv[1]], { jobs: 1, minutes: 5, retry: true, allowSkips: true })) ? 0 : 1
`

function run(t: Test, firstLine: string, variables: Record<string, string> = {}): { status: number | null; attempts: object[] } {
  const folder = t.testdir({ 'file.mjs': firstLine + FAILS_ONCE })
  const env = { ...process.env, SEED: '', GRADMESH_TEST_SEED: '', ...variables }
  const args = ['--input-type=module', '--eval', RUNNER, relative(root, join(folder, 'file.mjs'))]
  const { status } = spawnSync(process.execPath, args, { cwd: root, env })
  const lines = readFileSync(join(folder, 'attempts'), 'utf8').trim().split('\n')
  return { status, attempts: lines.map(line => JSON.parse(line)) }
}

t.test('a file that starts processes gets a second attempt with the same seed', async t => {
  const { status, attempts } = run(t, '// starts processes')
  t.same({ status, attempts }, { status: 0, attempts: [attempts[0], attempts[0]] })
})

t.test('without a given seed, two runs have the same one', async t => {
  t.same(run(t, '').attempts, run(t, '').attempts)
})

t.test("a unit test gets one attempt, and none of the shell's settings", async t => {
  const variables = { SEED: '7', GRADMESH_INVITE: 'gm1', SLURM_JOB_ID: '1', GRADMESH_PYTHON: 'python' }
  t.same(run(t, '', variables), { status: 1, attempts: [{ seed: 7, python: 'python' }] })
})
