/** The worker thread of the ONNX engine. It owns the ONNX Runtime sessions. */
import os from 'node:os'
import { parentPort, workerData } from 'node:worker_threads'
import { type FloatsForThread, fromThread } from '../trainer/arenas.ts'
import { openRunner, type RunnerInit } from './onnx-runner.ts'
import type { ThreadReply, ThreadRequest } from './onnx-thread.ts'

const init = workerData as RunnerInit<FloatsForThread>
const reply = (message: ThreadReply): void => parentPort!.postMessage(message)

try {
  // On Linux this lowers the priority of this thread only, so that the main threads, which do the networking, get a core promptly.
  os.setPriority(0, Math.min(os.constants.priority.PRIORITY_LOW, os.getPriority() + 5))
} catch {
  // Some sandboxes forbid changing the priority. Training still works, but step times vary more.
}

const runner = await openRunner({ ...init, parameters: fromThread(init.parameters), gradients: fromThread(init.gradients) })
parentPort!.on('message', ({ id, batch, parameters }: ThreadRequest) => {
  const onReady = (from: number) => reply({ type: 'ready', id, from })
  const running = parameters === undefined ? runner.forwardBackward(batch, { onReady }) : runner.forward(batch, parameters)
  running.then(
    outcome => reply({ type: 'done', id, outcome }),
    error => reply({ type: 'failed', id, message: error instanceof Error ? error.message : String(error) })
  )
})
reply({ type: 'open' })
