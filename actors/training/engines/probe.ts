import { fork } from 'node:child_process'
import { once } from 'node:events'
import { text } from 'node:stream/consumers'
import { type Logger, UnreachableError } from '../../../common/index.ts'
import type { Device } from '../../../mesh/index.ts'
import { exportModel, layers, parameterLayout } from '../../../models/index.ts'
import { childArgs, moduleUrl, startOf } from '../../runtime/index.ts'
import * as ort from '../onnx-runtime.ts'

/** The time limit for the first session on a GPU. It is long because some providers compile kernels on first use. */
const PROBE_TIMEOUT_MS = 60_000

/**
 * Returns the execution providers that can run a session on `device`. Each one is tried, because ONNX Runtime also lists providers whose
 * libraries or drivers are missing.
 *
 * @param logger - receives a warning with the reason if WebGPU works but CUDA does not
 * @throws UnreachableError with the reasons, if no provider works
 */
export async function workingProviders(device: Pick<Device, 'id' | 'kind' | 'uuid'>, logger?: Logger): Promise<string[]> {
  if (device.kind === 'cpu') {
    await runSession('cpu')
    return ['cpu']
  }
  const working: string[] = []
  const problems: string[] = []
  for (const provider of ['cuda', 'webgpu']) {
    const problem = await tryProvider(provider, pinnedTo(device))
    if (problem === undefined) working.push(provider)
    else problems.push(`${provider}: ${problem}`)
  }
  if (working.length === 0) throw new UnreachableError(problems.join('; '))
  if (!working.includes('cuda')) logger?.warn(`${device.id} can only use WebGPU (${problems[0]}); see mesh doctor`)
  return working
}

/** Returns the environment variables that restrict a process to one GPU. WebGPU ignores them. */
export function pinnedTo({ kind, uuid }: Pick<Device, 'kind' | 'uuid'>): Record<string, string> {
  return kind === 'gpu' && uuid !== undefined ? { CUDA_VISIBLE_DEVICES: uuid } : {}
}

/**
 * Runs a session on an execution provider in a child process, so that a crashing GPU driver cannot take down this process.
 *
 * @returns a one-line reason for the failure, or undefined on success
 */
export async function tryProvider(name: string, env: Record<string, string> = {}): Promise<string | undefined> {
  const probe = startOf(moduleUrl(import.meta.url, './probe-process'))
  const execArgv = childArgs()
  const child = fork(probe, [name], {
    ...(execArgv && { execArgv }),
    timeout: PROBE_TIMEOUT_MS,
    stdio: ['ignore', 'ignore', 'pipe', 'ipc'],
    env: { ...process.env, ...env }
  })
  const [stderr, [code, signal]] = await Promise.all([text(child.stderr!), once(child, 'exit')])
  if (code === 0) return undefined
  return (stderr.trim().split('\n').at(-1) || `the probe process exited with ${signal ?? code}`).slice(0, 500)
}

/** Runs one small session in this process. The graph includes a convolution, because the CUDA provider loads cuDNN only for those. */
export async function runSession(provider: string): Promise<void> {
  const graph = layers('probe', [1, 2, 2])
    .convolution('window', { outputs: 2, kernel: 2 })
    .innerProduct('product', { outputs: 2 })
    .build('logits')
  const layout = parameterLayout(graph)
  const model = exportModel(graph, layout, new Float32Array(layout.total))
  const session = await ort.InferenceSession.create(model, { executionProviders: [provider], logSeverityLevel: 4 })
  await session.run({ [session.inputNames[0]!]: new ort.Tensor('float32', new Float32Array(4), [1, 1, 2, 2]) })
  await session.release()
}
