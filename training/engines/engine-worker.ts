/** The worker thread of the ONNX engine. It owns the ONNX Runtime sessions. */
import os from 'node:os'
import { CrashedError } from '../../common/index.ts'
import { connectToParent, type Peer } from '../../system/ipc/index.ts'
import { type FloatsForThread, fromThread } from './arenas.ts'
import { engineError, withoutInternals } from './engine-error.ts'
import { type GraphBatch, type GraphRunner, openRunner, type RunnerInit, usesDevice } from './onnx-runner.ts'
import type { EngineParent, EngineThread, Reply } from './onnx-thread.ts'

try {
  // On Linux this lowers the priority of this thread only, so that the main threads, which do the networking, get a core promptly.
  os.setPriority(0, Math.min(os.constants.priority.PRIORITY_LOW, os.getPriority() + 5))
} catch {
  // Some sandboxes forbid changing the priority. Training still works, but step times vary more.
}

let init: RunnerInit
let runner: GraphRunner

const messageOf = (error: unknown): string => (error instanceof Error ? error.message : String(error))
const samples = ({ count }: GraphBatch): string => `${count} sample${count === 1 ? '' : 's'}`

async function open(given: RunnerInit<FloatsForThread>): Promise<void> {
  try {
    init = {
      ...given,
      parameters: fromThread(given.parameters),
      gradients: fromThread(given.gradients),
      optimizer: given.optimizer && { ...given.optimizer, state: fromThread(given.optimizer.state) },
      warn: message => parent.notify('warning', message)
    }
    // The device's runner builds graphs, whose modules a trainer on a CPU need not load here.
    runner = usesDevice(init.provider) ? new (await import('./device/runner.ts')).DeviceRunner(init) : await openRunner(init)
  } catch (error) {
    throw new CrashedError(`the engine's thread failed: ${withoutInternals(messageOf(error))}`)
  }
}

/** Passes a call to the runner at once, which runs its calls in order. @param subject - describes the call in an error message */
async function perform<Result>(subject: string, call: () => Result | Promise<Result>): Promise<Reply<Result>> {
  try {
    return { result: await call(), copied: runner.copied }
  } catch (error) {
    throw engineError(messageOf(error), subject, init.provider !== 'cpu')
  }
}

const parent: Peer<EngineParent, EngineThread> = connectToParent<EngineParent, EngineThread>({
  calls: {
    open,
    step({ step, batch, options, sums }) {
      const onReady = (from: number) => parent.notify('ready', { step, from })
      const allreduce = async (values: Float32Array | Float64Array) => values.set(await parent.call('allreduce', { step, values }))
      const settings = { ...options, onReady, allreduce: sums ? allreduce : undefined }
      return perform(`a training batch of ${samples(batch)}`, () => runner.forwardBackward(batch, settings))
    },
    evaluate: ({ batch, parameters = init.parameters, unchanged }) =>
      perform(`an evaluation batch of ${samples(batch)}`, () => runner.forward(batch, parameters, { unchanged })),
    update: update => perform('an optimizer step', () => runner.resident!.update(update)),
    download: arena => perform(`a copy of the ${arena} arena`, () => runner.resident!.download(arena)),
    invalidate: arena => perform(`a change of the ${arena} arena`, () => runner.resident!.invalidate(arena)),
    // Its errors are already written for the user.
    async exchange({ method, argument }) {
      const result = await runner.deviceExchange![method]!(argument as never)
      return { result, copied: runner.copied }
    },
    close: () => perform('its profile', () => runner.close())
  }
})
