// ONNX Runtime's API, with its telemetry turned off.
import { InvalidParametersError } from '../../common/index.ts'
import { loadOnnxRuntime, type Ort } from './load-onnx-runtime.ts'

const { ort, telemetryIsConfigured } = loadOnnxRuntime()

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
