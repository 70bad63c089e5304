import { mkdir, mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { type Deployments, modelIdOf, moduleUrl, startOf } from '../actors/index.ts'
import { CrashedError, NotFoundError } from '../common/index.ts'
import { ForkedProcess } from '../system/ipc/index.ts'
import { type InferenceService, withJobModel } from './client.ts'
import type { ModelProcess } from './model-process.ts'
import type { InputTensor } from './types.ts'

/** A model in a process of its own. It computes one batch at a time. */
export class LoadedModel {
  /** The result of the actor's `describe` call. */
  signature: unknown
  readonly #child = new ForkedProcess<ModelProcess>(startOf(moduleUrl(import.meta.url, './model-process')), {
    name: "the model's process",
    stderr: 'inherit'
  })

  /** @throws NotFoundError if there is no such job or file, InvalidParametersError if it has no ONNX model */
  static async load(
    service: Pick<InferenceService, 'job' | 'file' | 'files'>,
    deployments: Deployments,
    key: string
  ): Promise<LoadedModel> {
    const start = async (path: string) => {
      const model = new LoadedModel()
      try {
        model.signature = await model.#child.call('load', path)
        return model
      } catch (error) {
        await model.close()
        throw error
      }
    }
    const id = modelIdOf(key)
    if (id !== undefined) return await withDeployedModel(deployments, id, start)
    return await withJobModel(service, key, start, { purpose: 'actor' }).catch(error => {
      if (!(error instanceof NotFoundError && /\.onnx$/i.test(key))) throw error
      throw new NotFoundError(
        `${key} is neither a job nor a deployed file; write import.meta.resolve('./NAME.onnx') with a literal path, and deploy the module`
      )
    })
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

/** Writes a deployed model to a folder that exists until `use` settles. */
async function withDeployedModel<T>(deployments: Deployments, id: string, use: (path: string) => Promise<T>): Promise<T> {
  const files = await deployments.modelFiles(id)
  const folder = await mkdtemp(join(tmpdir(), 'gradmesh-model-'))
  try {
    for (const { name, content } of files) {
      await mkdir(dirname(join(folder, name)), { recursive: true })
      await writeFile(join(folder, name), content)
    }
    return await use(join(folder, files[0]!.name))
  } catch (error) {
    // The user knows the file by its own name.
    if (error instanceof Error) error.message = error.message.replaceAll(`${folder}/`, '')
    throw error
  } finally {
    await rm(folder, { recursive: true, force: true })
  }
}
