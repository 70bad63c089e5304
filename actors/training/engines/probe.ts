import { fork } from 'node:child_process'
import { once } from 'node:events'
import { text } from 'node:stream/consumers'
import { type Logger, UnreachableError } from '../../../common/index.ts'
import type { Device } from '../../../mesh/index.ts'
import { exportModel, layers, parameterLayout } from '../../../models/index.ts'
import { childArgs, moduleUrl, startOf } from '../../runtime/index.ts'
import * as ort from '../onnx-runtime.ts'

/** Longest that a GPU's first session may take, ms: some compile then. */
const PATIENCE = 60_000

/**
 * Execution providers on which a session really runs on `device`. Listing them is not enough: ONNX Runtime names providers whose
 * libraries or drivers are missing.
 *
 * @param logger - is told why CUDA does not, where WebGPU does
 * @throws UnreachableError that says why, when none does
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
  if (!working.includes('cuda')) logger?.warn(`${device.id} runs by WebGPU alone, not by ${problems[0]}; see mesh doctor`)
  return working
}

/** What makes a process see one GPU of several. WebGPU takes no notice of it. */
export function pinnedTo({ kind, uuid }: Pick<Device, 'kind' | 'uuid'>): Record<string, string> {
  return kind === 'gpu' && uuid !== undefined ? { CUDA_VISIBLE_DEVICES: uuid } : {}
}

/**
 * Runs a session on an execution provider, in a process of its own: a driver that crashes takes that one down only.
 *
 * @returns why it fails, in one line; undefined when it runs
 */
export async function tryProvider(name: string, env: Record<string, string> = {}): Promise<string | undefined> {
  const probe = startOf(moduleUrl(import.meta.url, './probe-process'))
  const execArgv = childArgs()
  const child = fork(probe, [name], {
    ...(execArgv && { execArgv }),
    timeout: PATIENCE,
    stdio: ['ignore', 'ignore', 'pipe', 'ipc'],
    env: { ...process.env, ...env }
  })
  const [said, [code, signal]] = await Promise.all([text(child.stderr!), once(child, 'exit')])
  if (code === 0) return undefined
  return (said.trim().split('\n').at(-1) || `it ended with ${signal ?? code}`).slice(0, 500)
}

/** One small session on an execution provider, in this process. CUDA's looks for cuDNN only when it convolves. */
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
