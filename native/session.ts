import { coreClass } from './addon.ts'

/** A tensor in the format of onnxruntime-node. `data` is a typed array. */
export interface NativeTensor {
  type: string
  dims: readonly number[]
  data: unknown
}

/** An ONNX Runtime inference session that the addon runs. */
export interface NativeSession {
  readonly inputNames: readonly string[]
  readonly outputNames: readonly string[]
  /**
   * Runs on the calling thread.
   *
   * @param fetches - the tensor to write each output into, or null to allocate one
   * @returns the outputs that were allocated
   * @throws Error with ONNX Runtime's message
   */
  run(feeds: Record<string, NativeTensor>, fetches: Record<string, NativeTensor | null>): Record<string, NativeTensor>
}

/** The addon's session class, which exists only on Linux. */
const Session = coreClass<{ new (model: Uint8Array, threads: number, provider: string): NativeSession; possible(): boolean }>('Session')

/**
 * Creates a session that writes its outputs directly into the caller's tensors. onnxruntime-node, which must already be loaded, also copies
 * each output into new memory. For the gradients of large layers that takes as long as the step itself, because of page faults.
 *
 * @param provider - `cpu`, `cuda` or `webgpu`. With every provider, inputs and outputs are in host memory.
 * @returns undefined without the addon, on systems other than Linux, or if no ONNX Runtime that the addon supports is loaded
 */
export function createSession(model: Uint8Array, threads: number, provider = 'cpu'): NativeSession | undefined {
  return Session?.possible() ? new Session(model, threads, provider) : undefined
}
