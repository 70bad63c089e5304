import { CrashedError } from '../../common/index.ts'
import { ForkedProcess } from '../../ipc/index.ts'
import { moduleUrl, startOf } from '../runtime/index.ts'
import { type InferenceService, withJobModel } from './client.ts'
import type { ModelProcess } from './model-process.ts'
import type { InputTensor } from './types.ts'

/** A job's model in a process of its own. It computes one batch at a time. */
export class LoadedModel {
  /** The result of the actor's `describe` call. */
  signature: unknown
  readonly #child = new ForkedProcess<ModelProcess>(startOf(moduleUrl(import.meta.url, './model-process')), {
    name: "the model's process",
    stderr: 'inherit'
  })

  /** @throws NotFoundError if there is no such job, InvalidParametersError if it has no ONNX model */
  static load(service: Pick<InferenceService, 'job' | 'file' | 'files'>, job: string): Promise<LoadedModel> {
    const start = async (folder: string) => {
      const model = new LoadedModel()
      try {
        model.signature = await model.#child.call('load', folder)
        return model
      } catch (error) {
        await model.close()
        throw error
      }
    }
    return withJobModel(service, job, start, { purpose: 'actor' })
  }

  get hasEnded(): boolean {
    return this.#child.failure !== undefined
  }

  run(inputs: Record<string, InputTensor>): Promise<unknown> {
    return this.#child.call('run', inputs).catch(error => {
      throw this.hasEnded ? new CrashedError(`${error.message}; call it again`) : error
    })
  }

  close(): Promise<void> {
    return this.#child.stop()
  }
}
