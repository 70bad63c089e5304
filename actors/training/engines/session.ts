import { createSession } from '../../../native/index.ts'
import * as ort from '../onnx-runtime.ts'

export type Tensors = Record<string, ort.Tensor>

/** A graph loaded into an execution provider. */
export interface Session {
  readonly inputNames: readonly string[]
  readonly outputNames: readonly string[]
  /**
   * @param fetches - the tensor to write each output to, or null to let the session allocate it
   * @returns at least the outputs that the session allocated
   */
  run(feeds: Tensors, fetches: Record<string, ort.Tensor | null>): Tensors | Promise<Tensors>
  /** It is absent for a native session, which the garbage collector frees. */
  release?(): Promise<void>
}

/** Opens a session with `threads` intra-op threads, through the native addon if possible and through onnxruntime-node otherwise. */
export async function openSession(graph: Uint8Array, { provider, threads }: { provider: string; threads: number }): Promise<Session> {
  const direct = createSession(graph, threads, provider)
  if (direct !== undefined) {
    const { inputNames, outputNames } = direct
    const run = (feeds: Tensors, fetches: Record<string, ort.Tensor | null>) => {
      const made = direct.run(feeds, fetches)
      return Object.fromEntries(
        Object.entries(made).map(([name, { type, data, dims }]) => [name, new ort.Tensor(type as 'float32', data as Float32Array, dims)])
      )
    }
    return { inputNames, outputNames, run }
  }
  return await ort.InferenceSession.create(graph, {
    executionProviders: [provider],
    intraOpNumThreads: threads,
    interOpNumThreads: 1,
    executionMode: 'sequential',
    graphOptimizationLevel: 'all',
    // Memory patterns allocate a second block next to the one from the first step. That takes up to twice the memory and is no faster.
    enableMemPattern: false,
    // Threads spin within a run and sleep between runs.
    extra: { session: { force_spinning_stop: '1' } }
  })
}
