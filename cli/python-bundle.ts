import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { createRequire } from 'node:module'
import { dirname, join } from 'node:path'
import type { Readable } from 'node:stream'
import { buffer } from 'node:stream/consumers'
import { InvalidParametersError } from '../common/index.ts'
import type { World } from './context.ts'

const START = 'import sys; sys.path[0] = sys.argv.pop(); from gradmesh._remote.bundle import main; main(sys.argv.pop())'

/** Imports a Python file, and returns its functions and classes as a bundle. @throws InvalidParametersError */
export async function bundlePython(python: string, path: string, { cwd, env }: Pick<World, 'cwd' | 'env'>, signal: AbortSignal) {
  const packages = join(dirname(createRequire(import.meta.url).resolve('gradmesh/package.json')), 'python')
  // What the module prints must not mix with this command's result.
  const child = spawn(python, ['-c', START, path, packages], { cwd, env, signal, stdio: ['ignore', 2, 2, 'pipe'] })
  const [answer, [code]] = await Promise.all([buffer(child.stdio[3] as Readable), once(child, 'exit')]).catch(error => {
    throw signal.aborted ? error : new InvalidParametersError(`${python} cannot be started; name an interpreter with --python PATH`)
  })
  if (code === 0 && answer.length > 0) return answer
  throw new InvalidParametersError(code === 2 && answer.length > 0 ? String(answer) : `${python} has ended while it imported ${path}`)
}
