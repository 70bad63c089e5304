/** Completes a job from the `compile` call of its Keras model. python/gradmesh_engine/keras_models/archive.py reads the file. */
import { execFile } from 'node:child_process'
import { stat } from 'node:fs/promises'
import { createRequire } from 'node:module'
import { dirname, join } from 'node:path'
import { promisify } from 'node:util'
import { InvalidParametersError } from '../../../common/index.ts'
import type { Scaling } from '../../../datasets/index.ts'
import { jobEnvironment } from '../../../jobs/python/index.ts'
import type { JobSpec } from '../../spec/index.ts'
import type { PythonInit } from './process.ts'
import { unreadable } from './source.ts'

export interface KerasSummary {
  /** The job's loss that reads labels and scores as the compiled one does, if there is one. */
  loss: string | null
  hasOptimizer: boolean
  /** The learning rate, unless it follows a schedule. */
  lr: number | null
  /** The class of the first layer that scales its input. */
  scalingLayer: string | null
  inputs?: { name: string; isInteger: boolean; shape: number[] }[]
}

/** Reads a Keras file without loading its model. @throws InvalidParametersError if the file is refused, or if the Python has no Keras */
export async function inspectKeras(
  path: string,
  { python, env }: Pick<PythonInit, 'python' | 'env'>,
  signal?: AbortSignal
): Promise<KerasSummary> {
  if ((await stat(path).catch(error => unreadable(path, error))).isDirectory()) {
    throw new InvalidParametersError(`${path} is a folder; save the model as one file, with model.save('model.keras')`)
  }
  const root = dirname(createRequire(import.meta.url).resolve('gradmesh/package.json'))
  const args = [join(root, 'python/gradmesh_engine/keras_models/archive.py'), path]
  const { stdout } = await promisify(execFile)(python, args, { env: jobEnvironment(env), signal }).catch(cause => {
    signal?.throwIfAborted()
    const reason =
      cause.signal ??
      String(cause.stderr || cause.message)
        .trimEnd()
        .split('\n')
        .at(-1)
    throw new InvalidParametersError(`${python} failed to read ${path} (${reason}); save the model again`, { cause })
  })
  const answer: KerasSummary & { problem?: string } = JSON.parse(/^gradmesh (\{.*\})$/m.exec(stdout)![1]!)
  if (answer.problem !== undefined) throw new InvalidParametersError(answer.problem)
  return answer
}

/**
 * Returns a job with the loss and the learning rate of its model, where `compiled` asks for them. That list keeps only what the model has.
 *
 * @throws InvalidParametersError if neither the model nor the job has a setting that training needs
 */
export function withCompiledSettings<Spec extends JobSpec>(spec: Spec, file: KerasSummary): Spec {
  const has = { loss: file.loss !== null, optimizer: file.hasOptimizer, lr: file.hasOptimizer }
  const compiled = (spec.compiled ?? []).filter(name => has[name])
  const loss = compiled.includes('loss') ? file.loss! : spec.loss
  if (loss === undefined) {
    const problem = has.loss ? "the job's `compiled` leaves out the loss" : `${spec.model} was not compiled with a loss`
    throw new InvalidParametersError(`${problem}; pass --loss, such as softmax-ce for classes or mse for quantities`)
  }
  if (compiled.includes('lr') && file.lr === null && !compiled.includes('optimizer')) {
    throw new InvalidParametersError(
      `the learning rate schedule of ${spec.model} needs its own optimizer; pass --lr too, or omit --optimizer`
    )
  }
  return { ...spec, compiled, loss, lr: (compiled.includes('lr') ? file.lr : null) ?? spec.lr }
}

/** Keras models often scale their inputs themselves, and would train poorly on values that have been scaled twice. */
export function scalingWarnings({ scalingLayer }: KerasSummary, data: { scaling?: Scaling; standardized?: true }): string[] {
  const { scaling, standardized } = data
  const isScaled = scaling !== undefined && (Math.abs(scaling.scale - 1) > 0.01 || scaling.mean.some(mean => mean !== 0))
  if (scalingLayer === null || !(isScaled || standardized)) return []
  const options = standardized ? 'standardize=0' : 'mean=0 --data-option std=0.00392157'
  return [`the data is scaled, and the model has a ${scalingLayer} layer too; if that expects raw values, pass --data-option ${options}`]
}
