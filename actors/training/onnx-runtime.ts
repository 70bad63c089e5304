// The only module that loads onnxruntime-node. ONNX Runtime sends telemetry to Microsoft unless ORT_DISABLE_TELEMETRY is set when its first
// session is created, so everything else, including tests and benchmarks, imports ONNX Runtime from here.
import { createRequire } from 'node:module'
import type * as Ort from 'onnxruntime-node'
import { InvalidParametersError } from '../../common/index.ts'
import { setEnvironmentDefault } from '../../native/index.ts'

const telemetryIsConfigured: boolean = setEnvironmentDefault('ORT_DISABLE_TELEMETRY', '1')

// An import statement would run before the line above.
const ort = createRequire(import.meta.url)('onnxruntime-node') as typeof Ort

export type Tensor = Ort.Tensor
export const Tensor: typeof Ort.Tensor = ort.Tensor

export type SessionOptions = Ort.InferenceSession.SessionOptions
export type InferenceSession = Ort.InferenceSession
/** Creating a session rejects with InvalidParametersError if this thread could not turn telemetry off. */
export const InferenceSession: typeof Ort.InferenceSession = telemetryIsConfigured ? ort.InferenceSession : { create: refuseSession }

async function refuseSession(): Promise<never> {
  throw new InvalidParametersError(
    "a worker thread cannot turn off ONNX Runtime's telemetry without gradmesh's native addon; " +
      'start the process with ORT_DISABLE_TELEMETRY=1, or import gradmesh in the main thread first'
  )
}
