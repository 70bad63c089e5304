// Runs the pytest suite of the Python packages, if this machine has a Python for it.
import { delimiter, join, relative } from 'node:path'
import { findPython, type Program } from '../test/interop/support/programs.ts'
import { root } from './steps.ts'
import { type RunOptions, runProgram } from './test-runner.ts'

export const PYTHON_TESTS = 'python/tests'

function findPythonWithPytest(): Program {
  try {
    return findPython('torch', 'numpy', 'pytest')
  } catch (error) {
    // GRADMESH_PYTHON may have been set for the other suites, which need no pytest.
    return { path: '', skip: (error as Error).message }
  }
}

/** Runs test files, given by their paths from the root of the repository, in one process. Returns whether all passed. */
export async function runPytest(files: string[], { minutes, allowSkips }: Pick<RunOptions, 'minutes' | 'allowSkips'>): Promise<boolean> {
  const python = findPythonWithPytest()
  if (python.skip) {
    console.log(`skipped: ${PYTHON_TESTS} (${python.skip})`)
    return allowSkips
  }
  const cwd = join(root, 'python')
  const args = ['-m', 'pytest', '-rfEs', '--tb=short', '-p', 'no:cacheprovider', ...files.map(file => relative(cwd, join(root, file)))]
  const env = { PYTHONPATH: [cwd, process.env['PYTHONPATH']].filter(Boolean).join(delimiter), HF_HUB_OFFLINE: '1' }
  let hasSkips = false
  const problem = await runProgram(python.path, args, { minutes, cwd, env }, line => {
    hasSkips ||= line.startsWith('SKIPPED ')
    // CI collects these lines for its summary.
    console.log(line.replace(/^SKIPPED /, 'skipped: '))
  })
  if (problem === undefined && (allowSkips || !hasSkips)) return true
  console.log(`failed: ${PYTHON_TESTS} (${problem ?? 'tests were skipped'})`)
  return false
}
