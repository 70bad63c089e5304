// Nodes whose PyTorch has the emulated GPUs of python/tests/emulated_cuda.
import { execFile } from 'node:child_process'
import { fileURLToPath } from 'node:url'
import { promisify } from 'node:util'

/** What a typical step has cost a process. The whole process counts as one step if no optimizer of PyTorch and no mark has ended any. */
export interface StepCosts {
  steps: number
  waits: number
  downloadedBytes: number
  ncclBytes: number
  races: string[]
}

const COSTS = `
from statistics import median_low
print(json.dumps([
    {"steps": len(p.steps), "races": p.races}
    | {key: median_low(getattr(step, name) for step in steps)
       for key, name in [("waits", "waits"), ("downloadedBytes", "downloaded_bytes"), ("ncclBytes", "nccl_bytes")]}
    for p in machine.processes() if p.uploaded_bytes
    for steps in [[step for step in p.steps[1:] if step.uploaded_bytes] or [p]]
]))`

/** Returns the variables that give a node some GPUs, and a function that reads the logs which its processes write to `folder`. */
export async function emulateGpus(python: string, folder: string, count: number) {
  const evaluate = async (code: string) => {
    const start = 'import json, pathlib, sys, emulated_cuda\nmachine = emulated_cuda.Machine(pathlib.Path(sys.argv[1]), int(sys.argv[2]))\n'
    const options = { cwd: fileURLToPath(new URL('../../../python/tests', import.meta.url)) }
    return JSON.parse((await promisify(execFile)(python, ['-B', '-c', start + code, folder, String(count)], options)).stdout)
  }
  const env: Record<string, string> = await evaluate(
    'print(json.dumps({k: v for k, v in machine.env.items() if k.startswith(("EMULATED", "PATH", "PYTHONPATH"))}))'
  )
  return { env, costs: (): Promise<StepCosts[]> => evaluate(COSTS) }
}
