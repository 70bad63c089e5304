import { mkdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { InvalidParametersError } from '../../../common/index.ts'
import { stepsPerEpoch } from '../../../datasets/index.ts'
import { writeSafetensors } from '../../checkpoint/safetensors.ts'
import { CHECKPOINT_FORMAT } from '../../checkpoint/saved-run.ts'
import { initializeParameters, tensorsOf } from '../../engines/arenas.ts'
import type { Engine } from '../../engines/engine.ts'
import { createOptimizer, type OptimizerSpec } from '../../optimizers/index.ts'

/** A request to convert a Caffe snapshot to a checkpoint. */
export interface SnapshotRequest {
  path: string
  /** The folder to write the checkpoint to. */
  folder: string
  optimizer: OptimizerSpec
  /** The seed for initializing parameters that the snapshot does not have. */
  seed: number
  /** The global batch size and the number of samples per epoch. They determine the snapshot's position in the data. */
  samples: number
  count: number
}

/** Whether a job's `resume` refers to a Caffe snapshot rather than to a gradmesh run. */
export function isSnapshot(resume: string): boolean {
  return resume.endsWith('.solverstate')
}

/**
 * Converts a snapshot to a checkpoint and writes it.
 *
 * @throws InvalidParametersError if the snapshot does not match the model or the optimizer
 */
export async function writeRestored(request: SnapshotRequest, engine: Engine): Promise<void> {
  const { path, folder, optimizer: spec, seed, samples, count } = request
  if (engine.state.restore === undefined)
    throw new InvalidParametersError(`${path}: a Caffe snapshot requires its net; pass --solver or --model net.prototxt`)
  const state = await engine.state.restore(path, {})
  const { layout, statistics } = engine
  const optimizer = createOptimizer(spec, layout)
  const parts = optimizer.stateParts.filter(part => part.size === layout.total)
  if (parts.length > 0 && state.optimizer.length !== parts.length) {
    throw new InvalidParametersError(
      `${path}: its optimizer state does not match ${spec.name}: it has ${state.optimizer.length} tensors per parameter, not ${parts.length}`
    )
  }
  if (spec.name === 'sgd' && spec.form !== 'caffe' && parts.length > 0) {
    throw new InvalidParametersError(`${path}: its momentum includes the learning rate; pass --optimizer-form caffe`)
  }
  const arena = new Float32Array(optimizer.stateFloats)
  for (const [i, part] of parts.entries()) {
    for (const p of layout.parameters) arena.set(state.optimizer[i]!(p.name), part.offset + p.offset)
  }
  // Restore the update count, if the optimizer has one.
  for (const part of optimizer.stateParts) if (part.size === 1) arena[part.offset] = state.step

  const values = new Float32Array(layout.total + statistics.total)
  initializeParameters(engine, seed, values)
  const tensors = tensorsOf(engine).map(p => ({ ...p, data: state.value(p.name) ?? values.subarray(p.offset, p.offset + p.size) }))
  await mkdir(folder, { recursive: true })
  await writeSafetensors(join(folder, 'state.safetensors'), [...tensors, { name: '@optimizer', shape: [arena.length], data: arena }])
  const perEpoch = stepsPerEpoch(count, samples)
  const progress = { step: state.step, epoch: Math.floor(state.step / perEpoch), position: (state.step % perEpoch) * samples }
  const manifest = { format: CHECKPOINT_FORMAT, ...progress, parameters: layout.total }
  await writeFile(join(folder, 'manifest.json'), `${JSON.stringify(manifest, null, 2)}\n`)
}
