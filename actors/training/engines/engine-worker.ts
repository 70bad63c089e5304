/** The worker thread of the ONNX engine. It owns the ONNX Runtime sessions. */
import os from 'node:os'
import { parentPort, workerData } from 'node:worker_threads'
import { type FloatsForThread, fromThread } from '../trainer/arenas.ts'
import type { Outcome } from './engine.ts'
import { type GraphRunner, openRunner, type RunnerInit, usesDevice } from './onnx-runner.ts'
import type { ThreadCall, ThreadReply, ThreadRequest } from './onnx-thread.ts'

const reply = (message: ThreadReply): void => parentPort!.postMessage(message)

try {
  // On Linux this lowers the priority of this thread only, so that the main threads, which do the networking, get a core promptly.
  os.setPriority(0, Math.min(os.constants.priority.PRIORITY_LOW, os.getPriority() + 5))
} catch {
  // Some sandboxes forbid changing the priority. Training still works, but step times vary more.
}

const given = workerData as RunnerInit<FloatsForThread>
const init: RunnerInit = {
  ...given,
  parameters: fromThread(given.parameters),
  gradients: fromThread(given.gradients),
  optimizer: given.optimizer && { ...given.optimizer, state: fromThread(given.optimizer.state) },
  warn: message => reply({ type: 'warning', message })
}
// The device's runner builds graphs, whose modules a trainer on a CPU need not load here.
const runner: GraphRunner = usesDevice(init.provider) ? new (await import('./device/runner.ts')).DeviceRunner(init) : await openRunner(init)
/** Receives the answer to the allreduce that the current step waits for. */
let onSummed = (_sum?: Float32Array | Float64Array) => {}

async function allreduce(id: number, values: Float32Array | Float64Array): Promise<void> {
  const sum = await new Promise<Float32Array | Float64Array | undefined>(resolve => {
    onSummed = resolve
    reply({ type: 'allreduce', id, values })
  })
  if (sum === undefined) throw new Error('the allreduce failed')
  values.set(sum)
}

/** Passes a call to the runner at once, which runs its calls in order. */
async function perform(id: number, call: ThreadCall): Promise<Outcome | undefined> {
  switch (call.type) {
    case 'step':
      return await runner.forwardBackward(call.batch, {
        ...call.options,
        onReady: from => reply({ type: 'ready', id, from }),
        allreduce: call.sums ? values => allreduce(id, values) : undefined
      })
    case 'evaluate':
      return await runner.forward(call.batch, call.parameters ?? init.parameters, call)
    case 'update':
      return void (await runner.resident!.update(call.update))
    case 'download':
    case 'invalidate':
      return void (await runner.resident![call.type](call.arena))
    case 'close':
      return void (await runner.close())
  }
}

parentPort!.on('message', (request: ThreadRequest) => {
  if (request.type === 'summed') return onSummed(request.values)
  const { id } = request
  perform(id, request).then(
    outcome => reply({ type: 'done', id, outcome, copied: runner.copied }),
    error => reply({ type: 'failed', id, message: error instanceof Error ? error.message : String(error) })
  )
})
reply({ type: 'open' })
