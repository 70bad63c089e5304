// Tests preload this file into a node and its trainers. When a test writes the file GRADMESH_TEST_FAULT_FILE, the ONNX engine's next step
// hangs forever or gets NaN as its input, as the file says. The file is deleted, so the fault occurs once. With GRADMESH_TEST_CRASH_AT,
// every trainer crashes in that step.
import { existsSync, readFileSync, rmSync } from 'node:fs'
import { parentPort } from 'node:worker_threads'

const file = process.env.GRADMESH_TEST_FAULT_FILE ?? ''
let steps = 0

function injectFault({ batch }) {
  if (++steps === Number(process.env.GRADMESH_TEST_CRASH_AT)) process.kill(process.pid, 'SIGSEGV')
  const fault = existsSync(file) ? readFileSync(file, 'utf8') : ''
  // The test may have created the file, but not written it yet.
  if (fault === '') return
  rmSync(file)
  if (fault === 'hang') Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0)
  for (const { data } of Object.values(batch.feeds)) if (data instanceof Float32Array) data.fill(Number.NaN)
}

if (parentPort !== null && /engine[^/]*$/.test(process.argv[1] ?? '')) {
  // A listener of this file's own would start the port, and the first message would be gone before the engine listens.
  const on = parentPort.on.bind(parentPort)
  parentPort.on = (event, listener) =>
    on(event, message => {
      if (message?.method === 'step') injectFault(message.argument)
      listener(message)
    })
}
