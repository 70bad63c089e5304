// Starts the processes of actors in Python. They have the boundary of a job's code.
import { execFile } from 'node:child_process'
import { createHash, randomUUID } from 'node:crypto'
import { mkdir, mkdtemp, rm, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { promisify } from 'node:util'
import { type LaunchPython, pythonFeature, sharedFetch } from '../actors/index.ts'
import { InvalidParametersError } from '../common/index.ts'
import type { Environments } from '../jobs/index.ts'
import { engineFolder, Installation, JobProcess, packRequirements } from '../jobs/python/index.ts'
import { type Device, onlyVisible } from '../mesh/index.ts'
import { NO_GPUS } from '../training/names/pytorch.ts'

/** The worker imports this node's copy of the package, whichever copy is installed. */
const START = 'import sys; sys.path[0] = sys.argv.pop(); from gradmesh._remote.worker import main; main()'
const PRINT_VERSION = 'import sys; print("%d.%d" % sys.version_info[:2])'
const ONE_THREAD = { OMP_NUM_THREADS: '1', RAYON_NUM_THREADS: '1' }

export interface PythonWorkersInit {
  python: string
  devices: readonly Device[]
  environments: Environments
  /** A folder of this node. */
  folder: string
}

/** Returns the feature that the node must publish, and the function that starts a worker. */
export async function pythonWorkers(init: PythonWorkersInit): Promise<{ feature: string; launch: LaunchPython }> {
  const { stdout } = await promisify(execFile)(init.python, ['-S', '-c', PRINT_VERSION], { cwd: '/' })
  // Code that writes to a relative path must fail, rather than lose its file in a folder that the user never sees.
  const cwd = join(init.folder, 'empty')
  await mkdir(init.folder, { recursive: true })
  await mkdir(cwd, { recursive: true, mode: 0o500 })
  const installing = new Map<string, Promise<Installation>>()
  const installed = new Map<string, Installation>()
  const launch: LaunchPython = async ({ devices, isOneOfMany, requirements, memory, env }, signal) => {
    const key = createHash('sha256')
      .update(JSON.stringify([requirements, env]))
      .digest('hex')
    if (requirements.length > 0 && !installed.has(key))
      installed.set(key, await sharedFetch(installing, key, () => install(init, requirements, env, signal)))
    const gpus = init.devices.flatMap(({ id, uuid }) => (devices.includes(id) && uuid !== undefined ? { id, uuid } : []))
    const interpreter = installed.get(key)?.python ?? { python: init.python, env }
    return new JobProcess({
      python: interpreter.python,
      env: { ...interpreter.env, ...(devices.length === 0 ? NO_GPUS : onlyVisible(gpus)) },
      folder: randomUUID(),
      memory,
      args: ['-c', START, dirname(engineFolder())],
      cwd,
      defaults: isOneOfMany ? ONE_THREAD : {},
      hasChannel: true
    })
  }
  return { feature: pythonFeature(stdout.trim().split('\n').at(-1)!), launch }
}

/** @throws InvalidParametersError if pip fails */
async function install(
  { python, environments, folder }: PythonWorkersInit,
  lines: string[],
  env: Record<string, string>,
  signal: AbortSignal
) {
  const cache = environments.forWorker.environments
  if (cache === undefined) throw new InvalidParametersError('this node does not install packages; run mesh allow requirements on it')
  const files = await mkdtemp(join(folder, 'requirements-'))
  try {
    const list = join(files, 'requirements.txt')
    const archive = join(files, 'archive')
    await writeFile(list, `${lines.join('\n')}\n`)
    await writeFile(archive, await packRequirements(list))
    const installation = await Installation.open({ python, env }, archive, { signal, warn: async () => {} })
    await installation.run(cache)
    installation.keepInUse()
    return installation
  } finally {
    await rm(files, { recursive: true, force: true })
  }
}
