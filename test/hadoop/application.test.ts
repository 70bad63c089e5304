// starts processes
import { execFile } from 'node:child_process'
import { join } from 'node:path'
import { promisify } from 'node:util'
import t from 'tap'
import { root } from '../../scripts/steps.ts'
import { findSparkPython } from '../interop/support/programs.ts'

const { path: python, skip } = findSparkPython()

t.setTimeout(300_000)
t.test('the Spark application keeps its results, ends without nodes, and waits for nodes that are cut off', { skip }, async t => {
  const MESH = JSON.stringify([process.execPath, join(root, 'cli/launcher.mjs')])
  const options = { cwd: t.testdir(), env: { ...process.env, MESH, PYTHONPATH: join(root, 'python'), PYTHONDONTWRITEBYTECODE: '1' } }
  const { stderr } = await promisify(execFile)(python, [join(import.meta.dirname, 'application.py')], options)
  t.match(stderr, /^Ran 6 tests.*\n\nOK$/m)
})
