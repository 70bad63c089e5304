// What the Python client shows of a script.
import t from 'tap'
import { findPython, runPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch', 'pandas')

t.test(
  "the Python client shows a script's lines, traceback and lacking variables, and names spread() for what is no script",
  { skip },
  async t => {
    process.env.PYTHONPATH = new URL('../../../../python', import.meta.url).pathname
    process.env.GRADMESH_COMMAND = new URL('../../../../cli/launcher.mjs', import.meta.url).pathname
    await t.resolves(runPython(python, new URL('script_output.py', import.meta.url), [t.testdir()]))
  }
)
