// The churn study preloads this file into trainers. It makes the engine's thread sleep before each training step, as if it waited for a GPU.
// Evaluations do not sleep, because that would charge synchronous strategies, which pause for them, for the study's own measurements.
import { parentPort } from 'node:worker_threads'

if (parentPort !== null && /engine-worker/.test(process.argv[1] ?? '')) {
  const neverChanges = new Int32Array(new SharedArrayBuffer(4))
  // A listener of this file's own would start the port, and the first message would be gone before the engine listens.
  const on = parentPort.on.bind(parentPort)
  parentPort.on = (event, listener) =>
    on(event, message => {
      if (message?.method === 'step') Atomics.wait(neverChanges, 0, 0, Number(process.env.GRADMESH_STUDY_STEP_MS))
      listener(message)
    })
}
