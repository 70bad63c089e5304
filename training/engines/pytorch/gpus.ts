/** Finds out which GPUs a node's PyTorch can use. python/gradmesh_engine/tools/gpus.py is the other side. */
import { execFile } from 'node:child_process'
import { createRequire } from 'node:module'
import { dirname, join } from 'node:path'
import { type Device, type GpuQuery, ROCM_PREFIX } from '../../../mesh/index.ts'

/** Importing torch from a network file system can take a minute. */
const TIMEOUT_MS = 180_000
const MAX_PROBLEM_LENGTH = 300

/** What PyTorch has answered, or one line that says why it has not. */
export type Answer<Result> = { result: Result; problem?: undefined } | { result?: undefined; problem: string }

/**
 * Takes a training step with PyTorch in a process of its own. The result is PyTorch's version.
 *
 * @param env - the variables that select the GPU
 */
export function tryPytorchGpu(python: string, env: Record<string, string>): Promise<Answer<string>> {
  return ask(python, 'try', env)
}

export interface PytorchReport {
  /** Python's version. */
  python: string
  executable: string
  /** `platform` is CUDA or ROCm with its version, and a GPU's `problem` says why no gradient can be computed on it. */
  torch?: { version: string; platform?: string; gpus: { name: string; memory: number; problem?: string }[] }
  /** Why torch cannot be imported. */
  problem?: string
}

/** Imports PyTorch in a process of its own, and tries each GPU that it sees. */
export function describePytorch(python: string): Promise<Answer<PytorchReport>> {
  return ask(python, 'describe', {})
}

/** Lists the AMD GPUs that PyTorch sees. It returns quickly, and without any, unless PyTorch was built for ROCm. */
export async function findRocmGpus(python: string): Promise<GpuQuery> {
  const { result: gpus = [], problem } = await ask<{ name: string; memory: number; identity: string }[]>(python, 'list', {})
  const devices = gpus.map(({ name, memory, identity }, index): Device => {
    // The partitions of one card can have the same identity.
    const partition = gpus.slice(0, index).filter(other => other.identity === identity).length
    const uuid = `${ROCM_PREFIX}${identity}-${partition}`
    return { id: `gpu:${index}`, uuid, kind: 'gpu', name: name.slice(0, 128), memory, providers: [] }
  })
  return { devices, ...(problem !== undefined && { problem: `PyTorch cannot list its ROCm GPUs: ${problem}` }) }
}

function ask<Result>(python: string, question: 'describe' | 'list' | 'try', variables: Record<string, string>): Promise<Answer<Result>> {
  const file = join(dirname(createRequire(import.meta.url).resolve('gradmesh/package.json')), 'python/gradmesh_engine/tools/gpus.py')
  const options = { env: { ...process.env, ...variables }, timeout: TIMEOUT_MS, killSignal: 'SIGKILL' as const }
  return new Promise(resolve => {
    execFile(python, [file, question], options, (error, stdout) => {
      if (error?.code === 'ENOENT') return resolve({ problem: `${python} was not found` })
      const [, json] = /^gradmesh (\{.*\})$/m.exec(stdout) ?? []
      const ending = error?.killed
        ? `did not finish within ${TIMEOUT_MS / 1000} s`
        : `failed with ${error?.signal ?? error?.code ?? 'no answer'}`
      const answer: Answer<Result> = json === undefined ? { problem: `${python} ${ending}` } : JSON.parse(json)
      resolve(answer.problem === undefined ? answer : { problem: answer.problem.slice(0, MAX_PROBLEM_LENGTH) })
    })
  })
}
