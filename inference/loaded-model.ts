import { mkdir, mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { basename, dirname, join } from 'node:path'
import { type Deployments, modelIdOf, moduleUrl, startOf } from '../actors/index.ts'
import { CrashedError, InvalidParametersError, NotFoundError } from '../common/index.ts'
import { checkpointOf, MANIFEST_FILE } from '../jobs/records.ts'
import { ForkedProcess } from '../system/ipc/index.ts'
import type { CheckpointedJob } from '../training/hosting.ts'
import { type InferenceService, withJobModel } from './client.ts'
import { makeJobModelFolder } from './job-model-folder.ts'
import type { ModelProcess } from './model-process.ts'
import type { InputTensor } from './types.ts'

type JobFiles = Pick<InferenceService, 'job' | 'file' | 'files'>

export interface ModelSources {
  /** Resolves once the node has started. */
  service: Promise<JobFiles>
  deployments: Deployments
  describeJob(job: string): CheckpointedJob
}

/** A model in a process of its own. It computes one batch at a time. */
export class LoadedModel {
  /** The result of the actor's `describe` call. */
  signature: unknown
  readonly #child = new ForkedProcess<ModelProcess>(startOf(moduleUrl(import.meta.url, './model-process')), {
    name: "the model's process",
    stderr: 'inherit'
  })

  /** @throws NotFoundError if there is no such job or file, InvalidParametersError if it has no ONNX model */
  static async load({ service: starting, deployments, describeJob }: ModelSources, key: string): Promise<LoadedModel> {
    const start = async (folder: string, stopped?: CheckpointedJob) => {
      const model = new LoadedModel()
      try {
        model.signature = await model.#child.call('load', { folder, stopped })
        return model
      } catch (error) {
        await model.close()
        throw error
      }
    }
    const id = modelIdOf(key)
    if (id !== undefined) return await withDeployedModel(deployments, id, start)
    const service = await starting
    const { job, state, kind, spec } = await service.job(key).catch(error => {
      if (!(error instanceof NotFoundError && /\.onnx$/i.test(key))) throw error
      throw new NotFoundError(
        `${key} is neither a job nor a deployed file; write import.meta.resolve('./NAME.onnx') with a literal path, and deploy the module`
      )
    })
    const isStoppedGraph = state === 'stopped' && kind === undefined && (spec as { engine?: string }).engine === undefined
    if (!isStoppedGraph) return await withJobModel(service, job, start, { purpose: 'actor' })
    const stopped = describeJob(job)
    return await withCheckpoint(service, job, folder => start(folder, stopped))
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

/** Writes the files of a job's model and the state of its newest checkpoint to a folder that exists until `use` settles. */
async function withCheckpoint<T>(service: JobFiles, job: string, use: (folder: string) => Promise<T>): Promise<T> {
  const names = (await service.files(job)).map(file => file.name)
  const manifests = names.filter(name => basename(name) === MANIFEST_FILE).sort()
  // A resumed job may have stopped before it wrote a checkpoint of its own.
  const manifest = manifests.findLast(name => checkpointOf(name) !== undefined) ?? manifests.find(name => dirname(name) === 'resume')
  if (manifest === undefined) throw new InvalidParametersError(`job ${job} has no model, because it was stopped and has no checkpoint`)
  const folder = await makeJobModelFolder(job)
  const copy = (name: string, to = name) => writeFile(join(folder, to), service.file(job, name, { purpose: 'actor' }))
  try {
    await mkdir(join(folder, 'model'))
    for (const name of names) if (dirname(name) === 'model') await copy(name)
    await copy(`${dirname(manifest)}/state.safetensors`, 'state.safetensors')
    return await use(folder)
  } finally {
    await rm(folder, { recursive: true, force: true })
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
