// Finds the outside programs that the tests in this folder run against:
//
//   const python = findPython('pyarrow')
//   t.test('a file written by pyarrow is read', { skip: python.skip }, async t => { await runPython(python.path, 'print(1)') })
//
// A program comes from its environment variable, or else from the PATH. A variable that names an unusable program is an error, not a reason
// to skip, so that a broken installation cannot pass in CI.
import { execFile, spawnSync } from 'node:child_process'
import { fileURLToPath } from 'node:url'
import { promisify } from 'node:util'

export interface Program {
  /** The command that starts the program. It is empty if the program is missing. */
  path: string
  /** The value for tap's `skip` option: false if the program was found, and otherwise the reason. */
  skip: string | false
}

/** Finds a Python that has all the modules, given by their import names such as `torch`, `sklearn` and `PIL`. */
export function findPython(...modules: string[]): Program {
  return find(['Python', modules.join(', ')].filter(Boolean).join(' with '), 'GRADMESH_PYTHON', PYTHONS, hasModules(modules))
}

/** Finds a Python that has these tools, such as `tensorboard`, `mlflow` or `nbconvert`. CI keeps them apart from PyTorch. */
export function findToolsPython(...modules: string[]): Program {
  return find(['Python', modules.join(', ')].filter(Boolean).join(' with '), 'GRADMESH_TOOLS_PYTHON', PYTHONS, hasModules(modules))
}

/** Finds a Python that has TensorFlow with both versions of Keras, and tf2onnx. */
export function findTensorflowPython(): Program {
  const modules = ['tensorflow', 'keras', 'tf_keras', 'tf2onnx']
  return find(`Python with ${modules.join(', ')}`, 'GRADMESH_TENSORFLOW_PYTHON', PYTHONS, hasModules(modules))
}

/** Finds a program that accepts `--version`, such as `chromium`, `promtool` or `zsh`. Its variable is GRADMESH_ and its name in capitals. */
export function findProgram(name: string): Program {
  return find(name, `GRADMESH_${name.toUpperCase().replace(/\W/g, '_')}`, [name], ['--version'])
}

export function findNginx(): Program {
  return find('nginx', 'GRADMESH_NGINX', ['nginx', '/usr/sbin/nginx'], ['-v'])
}

/** Finds the MinIO server. */
export function findMinio(): Program {
  return find('MinIO', 'GRADMESH_MINIO', ['minio'], ['--version'])
}

/** Finds a Python that has pyspark, on a machine that has Java. */
export function findSparkPython(): Program {
  const [flag, code] = hasModules(['pyspark', 'numpy'])
  const hasJava = "import os, shutil; assert os.environ.get('JAVA_HOME') or shutil.which('java'), 'Java is missing'"
  return find('Python with pyspark, numpy and Java', 'GRADMESH_SPARK_PYTHON', PYTHONS, [flag, `${code}\n${hasJava}`])
}

/** Runs a Python file, given by its URL, or Python code, given as a string, and returns its standard output. */
export async function runPython(python: string, script: URL | string, args: string[] = []): Promise<string> {
  const source = typeof script === 'string' ? ['-c', script] : [fileURLToPath(script)]
  const env = { ...process.env, ORT_DISABLE_TELEMETRY: '1' }
  return (await promisify(execFile)(python, ['-W', 'ignore', ...source, ...args], { env, maxBuffer: 2 ** 26 })).stdout
}

const PYTHONS = ['python3', '/usr/bin/python3']

/** Returns Python's arguments for a check that locates the modules without importing them, because importing PyTorch takes seconds. */
function hasModules(modules: string[]): [string, string] {
  const missing = `[name for name in ${JSON.stringify(modules)} if not importlib.util.find_spec(name)]`
  return ['-c', `import importlib.util\nmissing = ${missing}\nassert not missing, f'missing modules: {missing}'`]
}

function find(description: string, variable: string, candidates: string[], probeArgs: string[]): Program {
  const named = process.env[variable]
  for (const path of named ? [named] : candidates) {
    const { status, error, stderr } = spawnSync(path, probeArgs, { encoding: 'utf8' })
    if (status === 0) return { path, skip: false }
    if (named) throw new Error(`${variable}=${named} is not ${description}: ${error?.message ?? stderr.trim().split('\n').at(-1)}`)
  }
  return { path: '', skip: `${description} was not found on the PATH; install it, or set ${variable} to its path` }
}
