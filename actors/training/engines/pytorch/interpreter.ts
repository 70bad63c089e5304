import { execFile } from 'node:child_process'
import { resolve } from 'node:path'
import { promisify } from 'node:util'
import { InvalidParametersError } from '../../../../common/index.ts'
import { arenasAvailable, nativeReport } from '../../../../native/index.ts'

/** Prints what the interpreter lacks. It only locates torch, because importing it takes seconds. */
const CHECK = `import importlib.util, sys
print("is older than Python 3.10" if sys.version_info < (3, 10) else "" if importlib.util.find_spec("torch") else "has no PyTorch")`
const CHECK_TIMEOUT_MS = 60_000

/**
 * Checks the value of `--python`, and returns the command with which any working directory finds it.
 *
 * @throws InvalidParametersError if it is not a Python with PyTorch, or if this machine cannot share memory with it
 */
export async function checkPython(given: string): Promise<string> {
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
  if (problem === undefined) return python
  throw new InvalidParametersError(
    `--python ${given} ${problem}; give the interpreter of an environment with torch, such as .venv/bin/python`
  )
}

/** Returns the error for a PyTorch model that is given to a node or a command without `--python`. */
export function pythonIsMissing(): InvalidParametersError {
  return new InvalidParametersError(
    'a PyTorch model runs its own code, which needs --python PATH; pass it to this command, or to mesh join if a node runs on this machine'
  )
}
