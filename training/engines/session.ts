import { InvalidParametersError } from '../../common/index.ts'
import { createSession, type SessionOptions } from '../../native/index.ts'
import * as ort from '../platform/onnx-runtime.ts'

export type Tensors = Record<string, ort.Tensor>

/** How to run the sessions of one model. */
export interface SessionSettings extends SessionOptions {
  provider: string
  /** The number of intra-op threads. */
  threads: number
  /** Reports something that makes training slower than it could be. */
  warn?(message: string): void
}

let profiles = 0

/** Returns the options of one more session. Each gets a profile of its own. */
export function nativeOptions({ deterministic, profile }: SessionSettings): SessionOptions {
  return { deterministic, profile: profile && `${profile}-${++profiles}` }
}

/** A graph loaded into an execution provider. */
export interface Session {
  readonly inputNames: readonly string[]
  readonly outputNames: readonly string[]
  /**
   * @param fetches - the tensor to write each output to, or null to let the session allocate it
   * @returns at least the outputs that the session allocated
   */
  run(feeds: Tensors, fetches: Record<string, ort.Tensor | null>): Tensors | Promise<Tensors>
  /** Writes the profile, if there is one. The garbage collector frees a native session. */
  release(): Promise<void>
}

/** Opens a session through the native addon if possible and through onnxruntime-node otherwise. */
export async function openSession(graph: Uint8Array, settings: SessionSettings): Promise<Session> {
  const { provider, threads } = settings
  const { deterministic, profile } = nativeOptions(settings)
  const direct = createSession(graph, threads, provider, { deterministic, profile })
  if (direct !== undefined) {
    const { inputNames, outputNames } = direct
    const run = (feeds: Tensors, fetches: Record<string, ort.Tensor | null>) => {
      const made = direct.run(feeds, fetches)
      return Object.fromEntries(
        Object.entries(made).map(([name, { type, data, dims }]) => [name, new ort.Tensor(type as 'float32', data as Float32Array, dims)])
      )
    }
    return { inputNames, outputNames, run, release: async () => void (profile && direct.endProfiling()) }
  }
  if (deterministic && provider !== 'cpu') {
    throw new InvalidParametersError('--deterministic on a GPU needs Linux and the native addon; run mesh doctor, or remove the flag')
  }
  return await ort.InferenceSession.create(graph, {
    executionProviders: [provider],
    intraOpNumThreads: threads,
    interOpNumThreads: 1,
    ...(profile === undefined ? {} : { enableProfiling: true, profileFilePrefix: profile }),
    executionMode: 'sequential',
    graphOptimizationLevel: 'all',
    // Memory patterns allocate a second block next to the one from the first step. That takes up to twice the memory and is no faster.
    enableMemPattern: false,
    // Threads spin briefly within a run and sleep between runs, as in the addon's sessions.
    extra: { session: { force_spinning_stop: '1', intra_op: { spin_duration_us: '100' } } }
  })
}
