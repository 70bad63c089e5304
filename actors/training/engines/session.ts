import { createSession } from '../../../native/index.ts'
import * as ort from '../onnx-runtime.ts'

export type Tensors = Record<string, ort.Tensor>

/** A graph that an execution provider runs. */
export interface Session {
  readonly inputNames: readonly string[]
  readonly outputNames: readonly string[]
  /** @param fetches - where outputs shall lie; null for memory of their own @returns at least those */
  run(feeds: Tensors, fetches: Record<string, ort.Tensor | null>): Tensors | Promise<Tensors>
}

/** @param options.threads - inside one operator */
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
    // A plan of the whole step's memory is a second block beside the one that the first step grew into: up to twice the memory, and no faster.
    enableMemPattern: false,
    // Threads stay awake within a run, and sleep between two.
    extra: { session: { force_spinning_stop: '1' } }
  })
}
