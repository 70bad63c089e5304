/** Serves a model with the Open Inference Protocol. docs/train/serving.md lists the routes. */
import { existsSync } from 'node:fs'
import { basename, dirname, resolve } from 'node:path'
import { InvalidParametersError } from '../../common/index.ts'
import { resolveRequirements } from '../../files/projects/options.ts'
import { withModelFile } from '../../inference/client.ts'
import type { ServingSpec } from '../../inference/serving/index.ts'
import { ServedModel, type ServedModelOptions } from '../../inference/serving/index.ts'
import { isFinal, type JobStatus, type NodeService } from '../../node/service-types.ts'
import { accessOf, type HttpOptions } from '../listen.ts'
import { listenFor } from './server.ts'

const DEFAULT_REPLICAS = 2
/** Replicas keep their devices for as long as the queue allows, so that jobs of equal priority do not interrupt serving. */
const TIME_SLICE_MS = 86_400_000

/** The options that start replicas. They do not apply to a job that is already serving. */
export interface ReplicaOptions extends Partial<Pick<ServingSpec, 'name' | 'weights' | 'requirements' | 'priority' | 'where' | 'wait'>> {
  /** The number of replicas, each of which takes one device. There are fewer while fewer devices are available. @default 2 */
  replicas?: number
}

/** The options of {@link serveModel}. The default port is 8000. */
export interface ServeOptions extends ReplicaOptions, HttpOptions, ServedModelOptions {}

/** An entry point of a served model. */
export interface ModelServer {
  /** The base URL, such as `http://127.0.0.1:8000`. */
  url: string
  token: string
  /** The model's name in URLs. */
  name: string
  /** The id of the job that runs the replicas. */
  job: string
  /** Whether the job was started for this entry point, rather than found running. */
  submitted: boolean
  /** Resolves with the job's last status once the job has ended, or without one once this entry point is closed. */
  ended: Promise<JobStatus | undefined>
  /** Stops listening. The replicas keep running for other entry points. */
  close(): Promise<void>
  /** Stops listening, and stops the replicas. */
  stop(): Promise<void>
}

/**
 * Runs replicas of a model on a mesh, and answers HTTP requests for it in this process. It resolves once the first replica is ready.
 *
 * @param model - a run folder, an ONNX file, a Caffe net or a training job; or a job that is serving, to open another entry point to it
 * @throws InvalidParametersError or NotFoundError if the model or an option is invalid, or InUseError if the port is taken
 */
export async function serveModel(node: NodeService, model: string, options: ServeOptions = {}): Promise<ModelServer> {
  const { token } = accessOf(options)
  const { maxBatch = 1 } = options
  if (!Number.isInteger(maxBatch) || maxBatch < 1) throw new InvalidParametersError(`maxBatch must be a positive integer, not ${maxBatch}`)
  const running = await servingJob(node, model, options)
  const job = running ?? (await startReplicas(node, model, options))
  let served: ServedModel | undefined
  try {
    const opened = await ServedModel.open(node, job, options)
    served = opened
    const http = await listenFor(opened, { ...options, token })
    const close = async (): Promise<void> => {
      await http.close()
      opened.close()
    }
    const stop = (): Promise<void> => close().then(() => opened.stop())
    return { url: http.url, token, name: opened.name, job, submitted: running === undefined, ended: opened.ended, close, stop }
  } catch (error) {
    served?.close()
    // The first error is the one to report. `mesh jobs` shows a job that could not be stopped.
    if (running === undefined) await node.stop(job).catch(() => {})
    throw error
  }
}

/** Submits a serving job, and returns its id. @throws InvalidParametersError if a model of the same name is being served */
export async function startReplicas(node: NodeService, model: string, options: ServeOptions): Promise<string> {
  const { replicas = DEFAULT_REPLICAS, name = defaultName(model), priority, where, wait, weights, signal, logger } = options
  const same = (await node.jobs({ signal })).find(status => isServing(status) && status.spec.name === name)
  if (same !== undefined) {
    const advice = `open another entry point with mesh serve ${same.job}, stop it with mesh stop ${same.job}, or choose another --name`
    throw new InvalidParametersError(`a model called '${name}' is already being served; ${advice}`)
  }
  const spec = { kind: 'serving', name, trainers: { min: 1, max: replicas }, slice: TIME_SLICE_MS, priority, where, wait }
  const requirements = options.requirements && resolveRequirements(options.requirements, '.')
  const submit = (path: string) =>
    node.submit({ ...spec, ...(requirements && { requirements }), model: path, weights: weights && resolve(weights) }, { signal })
  const { job, warnings } = await withModelFile(node, model, submit, { signal })
  for (const warning of warnings) logger?.warn(warning)
  return job
}

/** Returns the id of the job that `model` names, if that is a serving job that has not ended. */
async function servingJob(node: NodeService, model: string, options: ServeOptions): Promise<string | undefined> {
  if (existsSync(model)) return undefined
  const jobs = (await node.jobs({ signal: options.signal })).filter(isServing)
  const found = jobs.filter(({ job, spec }) => spec.name === model || (model !== '' && job.startsWith(model)))
  if (found.length !== 1) return undefined
  const given = (['replicas', 'name', 'weights', 'requirements', 'priority', 'where', 'wait'] as const).find(
    option => options[option] !== undefined
  )
  if (given === undefined) return found[0]!.job
  throw new InvalidParametersError(`${model} is already being served, so --${given} cannot be changed; omit it, or stop the job first`)
}

function isServing({ kind, state }: JobStatus): boolean {
  return kind === 'serving' && !isFinal(state)
}

/** Returns the name of the run folder or of the model's file. */
function defaultName(model: string): string {
  const path = resolve(model)
  const name = basename(/^model\.(onnx|safetensors)$/.test(basename(path)) ? dirname(path) : path).replace(/\.(onnx|prototxt)$/i, '')
  return name.replace(/^\W+|[^\w.-]/g, '_').slice(0, 64) || 'model'
}
