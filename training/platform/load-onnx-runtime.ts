// The only module that loads onnxruntime-node. ONNX Runtime sends telemetry to Microsoft unless ORT_DISABLE_TELEMETRY is set when its first
// session is created, so everything else, including tests and benchmarks, gets ONNX Runtime from here or from onnx-runtime.ts.
import { createRequire } from 'node:module'
import type * as Ort from 'onnxruntime-node'
import { setEnvironmentDefault } from '../../native/index.ts'

export type { Ort }

/**
 * Loads ONNX Runtime, for code that needs it only sometimes and cannot await an import. `telemetryIsConfigured` is false if this thread
 * could not turn telemetry off, and the caller must then create no session.
 */
export function loadOnnxRuntime(): { ort: typeof Ort; telemetryIsConfigured: boolean } {
  const telemetryIsConfigured = setEnvironmentDefault('ORT_DISABLE_TELEMETRY', '1')
  return { ort: createRequire(import.meta.url)('onnxruntime-node') as typeof Ort, telemetryIsConfigured }
}
