import { existsSync } from 'node:fs'
import { join } from 'node:path'
import { InvalidParametersError } from '../../../common/index.ts'
import { checkFrozenValues } from '../../checkpoint/frozen-values.ts'
import { namedRanges } from '../../checkpoint/named-state.ts'
import { SavedTensors } from '../../checkpoint/part-files.ts'
import { type SafetensorsFile, streamSafetensors } from '../../checkpoint/safetensors.ts'
import { isLoadedByName, readSavedRun, type SavedRun, statePaths } from '../../checkpoint/saved-run.ts'
import { type Layouts, tensorsOf, usageSize } from '../../engines/arenas.ts'
import type { Engine } from '../../engines/engine.ts'
import { firstNonFinite } from '../../engines/finite.ts'
import { stateLayoutOf } from '../../engines/state-layout.ts'
import { isPlugin } from '../../names/plugins.ts'
import { RESULT_FILE } from '../../names/pytorch.ts'
import { createOptimizer, type Optimizer, type OptimizerSpec } from '../../optimizers/index.ts'
import { checkNoTensorIsDropped, checkNothingIsDropped, hasTiedOptimizer, loadableRanges } from './check-named-state.ts'

/** A checkpoint that a job will resume from. */
export interface CheckpointRequest {
  folder: string
  optimizer: OptimizerSpec
  /** Whether the job has a file with initial weights. */
  hasWeights?: boolean
  /** Whether the job splits its model. The engine that checks it describes the whole model all the same. */
  isSplit?: boolean
  seed?: number
}

type Tensors = ReadonlyMap<string, { shape: number[] }>

/**
 * Checks that a checkpoint's tensors match the sizes of the model's parameters and the optimizer's state.
 *
 * @param path - the checkpoint's name in error messages
 * @throws InvalidParametersError
 */
export function checkShapes(path: string, tensors: Tensors, engine: Layouts & Pick<Engine, 'state'>, optimizer: Optimizer): void {
  checkParameters(path, tensors, engine)
  const saved = sizeOf(tensors, '@optimizer') ?? 0
  if (saved !== optimizer.stateFloats && !engine.state.isResizable)
    throw new InvalidParametersError(`${path} has ${saved} values of optimizer state, but ${optimizer.name} needs ${optimizer.stateFloats}`)
}

function checkParameters(path: string, tensors: Tensors, layouts: Layouts): void {
  for (const { name, shape, size: wanted, optional } of tensorsOf(layouts)) {
    if (sizeOf(tensors, name) === wanted || (optional && !tensors.has(name))) continue
    const problem = tensors.has(name) ? `has shape [${tensors.get(name)!.shape}]` : 'is missing'
    throw new InvalidParametersError(
      `${path} belongs to another model: parameter ${name} ${problem} there, but the job expects [${shape}]; resume with the run's model and data, or start a new run with another --out`
    )
  }
}

/** Rejects freezing a parameter that the run has trained. A frozen parameter has its initial values, so the training would be lost. */
function checkFrozen(path: string, tensors: Tensors, { state, loop }: Engine): void {
  const lost = [...state.frozen].find(name => tensors.has(name))
  if (lost === undefined) return
  const remedy = loop.callsOptimizer ? "keep it in the script's optimizer" : 'remove it from --freeze'
  throw new InvalidParametersError(
    `${path}: '${lost}' was trained in this run, and freezing it would reset it to its initial values; ${remedy}, or start a new run with another --out`
  )
}

/**
 * Release 0.2.0 left the frozen parameters that a PyTorch module changes out of its checkpoints. Only the trained model has them.
 *
 * @returns a warning if they are lost
 */
function checkOptional({ folder, hasWeights }: CheckpointRequest, tensors: Tensors, engine: Engine): string[] {
  const statistics = engine.statistics.parameters.slice(0, usageSize(engine) > 0 ? -1 : undefined)
  const missing = statistics.find(({ name }) => !tensors.has(name))
  if (missing === undefined || engine.loop.name === 'script') return []
  const problem = `${folder} lacks '${missing.name}', which the module changes during training`
  const model = join(folder, '../..', RESULT_FILE)
  if (!hasWeights && existsSync(model)) throw new InvalidParametersError(`${problem}; to keep its values, pass --weights ${model}`)
  return [`${problem}, so it starts from ${hasWeights ? 'the values in --weights' : 'its initial values'}`]
}

/** Checks the values that the job takes from the model's code instead of the checkpoint, and returns warnings. */
function checkUnstored(request: CheckpointRequest, saved: SavedRun, tensors: Tensors, engine: Engine): string[] {
  const job = { frozenValues: engine.state.frozenValues, seed: request.seed }
  return [...checkFrozenValues(request.folder, saved, job, tensors), ...checkOptional(request, tensors, engine)]
}

/** A stored checkpoint may come from a run that had already diverged. */
async function checkFinite(path: string, file: SafetensorsFile): Promise<void> {
  for (const name of file.tensors.keys()) {
    for await (const { values } of file.chunks(name)) {
      const at = firstNonFinite(values)
      if (at < 0) continue
      throw new InvalidParametersError(
        `${path} was written after its run had diverged: tensor '${name}' holds ${values[at]}; give --resume an earlier folder under checkpoints/`
      )
    }
  }
}

function sizeOf(tensors: Tensors, name: string): number | undefined {
  return tensors.get(name)?.shape.reduce((a, b) => a * b, 1)
}

function checkPlugin({ folder, optimizer }: CheckpointRequest, saved: SavedRun): void {
  if (!isPlugin(saved.optimizer?.name) || saved.optimizer.name === optimizer.name) return
  throw new InvalidParametersError(
    `${folder}: its optimizer's state belongs to ${saved.optimizer.name}; keep the run's optimizer, or start a new run with another --out`
  )
}

/** Checks a checkpoint that is loaded by tensor name. Only the trainers can tell whether state that is tied to a split fits them. */
async function checkByName(request: CheckpointRequest, saved: SavedRun, engine: Engine): Promise<string[]> {
  const { folder, isSplit } = request
  const missing = statePaths(saved).find(path => !existsSync(path))
  if (missing !== undefined) throw new InvalidParametersError(`${missing} is missing; copy all files of the checkpoint, or resume another`)
  checkPlugin(request, saved)
  const tensors = await SavedTensors.open(statePaths(saved), saved)
  checkFrozen(folder, tensors.tensors, engine)
  const ranges = namedRanges(stateLayoutOf(engine, engine.update.optimizer ?? createOptimizer(request.optimizer, engine.layout)))
  const mayFit = hasTiedOptimizer(tensors) && (engine.loop.packsState || (isSplit && saved.parts !== undefined))
  loadableRanges(folder, tensors, mayFit ? ranges.filter(({ arena }) => arena !== 'optimizer') : ranges)
  if (saved.earlierFormat !== undefined) checkNoTensorIsDropped(folder, tensors, ranges)
  if (!mayFit) checkNothingIsDropped(folder, tensors, ranges)
  return checkUnstored(request, saved, tensors.tensors, engine)
}

/**
 * Checks that a job can resume from a checkpoint, before the job is submitted.
 *
 * @returns warnings
 * @throws InvalidParametersError
 */
export async function checkCheckpoint(request: CheckpointRequest, engine: Engine): Promise<string[]> {
  const { folder, optimizer: spec } = request
  const saved = await readSavedRun({ state: join(folder, 'state.safetensors'), manifest: join(folder, 'manifest.json') })
  if (request.isSplit || isLoadedByName(saved)) return await checkByName(request, saved, engine)
  const tensors = await streamSafetensors(saved.state, async file => {
    await checkFinite(folder, file)
    return file.tensors
  })
  checkFrozen(folder, tensors, engine)
  checkParameters(folder, tensors, engine)
  checkPlugin(request, saved)
  const optimizer = engine.update.optimizer ?? createOptimizer(spec, engine.layout)
  const before =
    saved.optimizer === undefined || engine.update.optimizer !== undefined ? optimizer : createOptimizer(saved.optimizer, engine.layout)
  if (JSON.stringify(before.stateParts) === JSON.stringify(optimizer.stateParts)) {
    checkShapes(folder, tensors, engine, optimizer)
    return checkUnstored(request, saved, tensors, engine)
  }
  const parts = ({ stateParts }: Optimizer) => [...new Set(stateParts.map(part => part.name))].join(', ') || 'none'
  throw new InvalidParametersError(
    `${folder}: its optimizer's state is ${parts(before)} (${before.name}), but the job's would be ${parts(optimizer)} (${optimizer.name}); keep the run's optimizer, or start a new run with another --out`
  )
}
