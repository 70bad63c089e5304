import { text } from 'node:stream/consumers'
import { moduleUrl, startOf } from '../../actors/index.ts'
import { DeadlineError, type Logger, UnreachableError } from '../../common/index.ts'
import { type Device, onlyVisible, PYTORCH_PROVIDER, ROCM_PREFIX } from '../../mesh/index.ts'
import { exportModel, layers, parameterLayout } from '../../models/index.ts'
import { ForkedProcess } from '../../system/ipc/index.ts'
import { NO_GPUS } from '../names/pytorch.ts'
import * as ort from '../platform/onnx-runtime.ts'
import type { JobSpec } from '../spec/index.ts'
import type { Placement } from './profile.ts'
import { tryPytorchGpu } from './pytorch/gpus.ts'

/** The time limit for the first session on a GPU. It is long because some providers compile kernels on first use. */
const PROBE_TIMEOUT_MS = 60_000
const TRIAL_TIMEOUT_MS = 300_000
const MAX_PROBLEM_LENGTH = 500

/** A short training run of a zoo model on synthetic data. */
export type Trial = Pick<JobSpec, 'model' | 'data' | 'precision' | 'deterministic'> & { provider: string }

export interface TrialResult {
  /** The losses of the first steps, which all train on the same batch. */
  losses: number[]
  /** The change of the parameters in the first step. */
  update: Float32Array
  /** The batch size of the step that was timed, its duration, and the bytes that it copied. */
  batch: number
  stepMs: number
  bytesToDevice: number
  bytesFromDevice: number
  /** The final loss scale and the steps that overflowed, in float16. */
  lossScale?: number
  skippedSteps?: number
  /** It is absent on a CPU. */
  placement?: Placement
}

/** The outcome of the probe process: a one-line `problem` if it failed, and otherwise the `result` if it ran a trial. */
export interface ProbeReply {
  result?: TrialResult
  problem?: string
}

/** What the probe process offers. It runs a training trial, or one small session if it gets only a provider's name. */
export interface ProbeProcess {
  calls: { probe(request: Trial | string): ProbeReply }
}

/**
 * Returns the execution providers that can run a session on `device`. Each one is tried, because ONNX Runtime also lists providers whose
 * libraries or drivers are missing.
 *
 * @param logger - receives a warning with the reason if a GPU works, but not with CUDA
 * @param python - the node's interpreter. Its PyTorch brings its own libraries, so it is tried on a GPU on which ONNX Runtime has no CUDA.
 * @throws UnreachableError with the reasons, if no provider works
 */
export async function workingProviders(device: Pick<Device, 'id' | 'kind' | 'uuid'>, logger?: Logger, python?: string): Promise<string[]> {
  if (device.kind === 'cpu') {
    await runSession('cpu')
    return ['cpu']
  }
  const isRocm = device.uuid?.startsWith(ROCM_PREFIX) === true
  const working: string[] = []
  const problems: string[] = []
  const record = (provider: string, problem: string | undefined) =>
    problem === undefined ? working.push(provider) : problems.push(`${provider}: ${problem}`)
  for (const provider of isRocm ? [] : ['cuda', 'webgpu']) record(provider, await tryProvider(provider, pinnedTo(device)))
  if (working.includes('cuda')) return working
  const withoutPython = 'it is tried only with --python'
  record(PYTORCH_PROVIDER, python === undefined ? withoutPython : (await tryPytorchGpu(python, pinnedTo(device))).problem)
  if (working.length === 0) throw new UnreachableError(problems.join('; '))
  const names = working.map(provider => (provider === PYTORCH_PROVIDER ? 'PyTorch' : 'WebGPU')).join(' and ')
  if (!isRocm) logger?.warn(`${device.id} can only use ${names} (${problems[0]}); see mesh doctor`)
  return working
}

/** Returns the environment variables that restrict a process to one GPU, or on a CPU to none. WebGPU ignores them. */
export function pinnedTo({ id, kind, uuid }: Pick<Device, 'kind' | 'uuid'> & { id?: string }): Record<string, string> {
  if (kind === 'cpu') return NO_GPUS
  return uuid === undefined ? {} : onlyVisible([{ id, uuid }])
}

/**
 * Runs a session on an execution provider in a child process, so that a crashing GPU driver cannot take down this process.
 *
 * @returns a one-line reason for the failure, or undefined on success
 */
export async function tryProvider(name: string, env: Record<string, string> = {}): Promise<string | undefined> {
  return (await inProbeProcess(name, env, PROBE_TIMEOUT_MS)).problem
}

/** Trains a model for a few steps in a child process. A crash or a hang of the provider is returned as a problem. */
export async function tryTraining(trial: Trial, env: Record<string, string> = {}): Promise<ProbeReply> {
  return await inProbeProcess(trial, env, TRIAL_TIMEOUT_MS)
}

async function inProbeProcess(request: Trial | string, env: Record<string, string>, timeoutMs: number): Promise<ProbeReply> {
  const name = 'the probe process'
  const child = new ForkedProcess<ProbeProcess>(startOf(moduleUrl(import.meta.url, '../probe/probe-process')), {
    name,
    env,
    stderr: 'pipe'
  })
  const stderr = text(child.process.stderr!)
  try {
    const reply = await child.call('probe', request, { timeoutMs })
    return reply.problem === undefined ? reply : { problem: reply.problem.slice(0, MAX_PROBLEM_LENGTH) }
  } catch (error) {
    if (error instanceof DeadlineError) return { problem: `${name} did not finish within ${timeoutMs / 1000} s` }
    if (child.exit === undefined) throw error
    const { code, signal } = child.exit
    // Drivers print harmless warnings when they start, which would be mistaken for the cause.
    const lastWords = (await stderr).split('\n').findLast(line => line.trim() !== '' && !line.startsWith('Warning: '))
    const ending = `${name} ${signal === null ? `exited with code ${code}` : `crashed with ${signal}`}`
    return { problem: (lastWords === undefined ? ending : `${ending}: ${lastWords.trim()}`).slice(0, MAX_PROBLEM_LENGTH) }
  } finally {
    await child.stop()
  }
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
