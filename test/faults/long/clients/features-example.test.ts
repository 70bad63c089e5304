// starts processes
import { execFile } from 'node:child_process'
import { readFileSync } from 'node:fs'
import { promisify } from 'node:util'
import t from 'tap'

const root = new URL('../../../../', import.meta.url)

t.test("a logistic regression on LeNet's features classifies digits", async t => {
  // The package's own name refers to the built package, so the copy imports the sources instead.
  const source = readFileSync(new URL('examples/features.ts', root), 'utf8').replace("'gradmesh'", `'${root}index.ts'`)
  const cwd = t.testdir({ 'features.ts': source })
  const args = [...process.execArgv.filter(arg => arg.includes('strip-types')), 'features.ts', 'digits?train=1000&test=100']
  const { stdout } = await promisify(execFile)(process.execPath, args, { cwd, env: { ...process.env, XDG_STATE_HOME: cwd } })
  const accuracy = Number(/on ip1: test accuracy ([\d.]+)/.exec(stdout)?.[1])
  t.ok(accuracy > 0.5, stdout)
})
