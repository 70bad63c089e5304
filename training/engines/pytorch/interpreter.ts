import { execFile } from 'node:child_process'
import { resolve } from 'node:path'
import { promisify } from 'node:util'
import { InvalidParametersError } from '../../../common/index.ts'
import { quote } from '../../../common/text/index.ts'
import { arenasAvailable, nativeReport } from '../../../native/index.ts'
import { ownPython } from '../../names/pytorch.ts'

/** Prints what the interpreter lacks. It only locates the packages, because importing them takes seconds. */
const CHECK = `import importlib.util, sys
has = importlib.util.find_spec
if sys.version_info < (3, 14): print("is older than Python 3.14")
elif not has("torch"): print("has no PyTorch" + (", only TensorFlow" if has("tensorflow") else ""))`
const CHECK_TIMEOUT_MS = 60_000

export type PythonNeeds = 'torch' | 'framework' | 'nothing'

/**
 * Checks the value of `--python`, and returns the command with which any working directory finds it.
 *
 * @param needs - with `framework`, TensorFlow may replace PyTorch, which serves `mesh run`. Actors need `nothing`.
 * @throws InvalidParametersError if it is not a Python with PyTorch, or if this machine cannot share memory with it
 */
export async function checkPython(
  given: string,
  needs: PythonNeeds = 'torch'
): Promise<{ python: string; framework: 'torch' | 'tensorflow' | undefined }> {
  if (process.platform !== 'linux' || !arenasAvailable) {
    const reason = process.platform === 'linux' ? nativeReport().problem : `this machine runs ${process.platform}`
    throw new InvalidParametersError(`--python needs Linux and the native addon, but ${reason}; export the model to ONNX instead`)
  }
  // Links are not followed, because a virtual environment is recognized by the path of its link.
  const python = given.includes('/') ? resolve(given) : given
  const problem = await promisify(execFile)(python, ['-c', CHECK], { cwd: '/', timeout: CHECK_TIMEOUT_MS }).then(
    ({ stdout }) => /^(is older|has no) .*/m.exec(stdout)?.[0],
    error => (typeof error.code === 'string' ? `cannot be started (${error.code})` : 'is not a working Python interpreter')
  )
  if (problem === undefined) return { python, framework: 'torch' }
  if (needs !== 'torch' && problem.endsWith('TensorFlow')) return { python, framework: 'tensorflow' }
  if (needs === 'nothing' && problem === 'has no PyTorch') return { python, framework: undefined }
  if (given === ownPython(process.env)) {
    throw new InvalidParametersError(
      `${given} ${problem}; run ${await installCommand(given, 'torch')}, or name another interpreter with --python PATH`
    )
  }
  throw new InvalidParametersError(
    `--python ${given} ${problem}; give the interpreter of an environment with torch, such as .venv/bin/python`
  )
}

/** Returns the command that installs a package for an interpreter. The environments that uv creates have no pip. */
export function installCommand(python: string, name: string): Promise<string> {
  return promisify(execFile)(python, ['-c', 'import pip'], { cwd: '/', timeout: CHECK_TIMEOUT_MS }).then(
    () => `${quote(python)} -m pip install ${name}`,
    () => `uv pip install --python ${quote(python)} ${name}`
  )
}

/** Returns the error for a PyTorch model that is given to a node or a command without `--python`. */
export function pythonIsMissing(what = 'a PyTorch model', reason = 'runs its own code'): InvalidParametersError {
  const advice =
    'start the nodes with mesh join --python, including the one that takes this command, in environments with PyTorch; without nodes, pass --python PATH to the command'
  return new InvalidParametersError(`${what} ${reason}, which needs --python; ${advice}`)
}
