// Saves the part of a model that a trainer holds, and restores a trainer's state by tensor name from a model that was split in any way.
import { mkdir } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { checkpointName, MANIFEST_FILE, stateFiles } from '../../../jobs/records.ts'
import { WriteHash, writeAtomically } from '../../../system/disk/index.ts'
import { isTiedToLayout, type NamedRange, namedRanges, tiedOptimizerName } from '../../checkpoint/named-state.ts'
import { reshardScriptState } from '../../checkpoint/packed-state.ts'
import { SavedTensors, writePartFile } from '../../checkpoint/part-files.ts'
import { type CheckpointExtra, type SavedRun, SPLIT_CHECKPOINT_FORMAT } from '../../checkpoint/saved-run.ts'
import { clearState, resizeOptimizer } from '../../engines/arenas.ts'
import { SlicedWork } from '../../engines/sliced-work.ts'
import { stateLayoutOf } from '../../engines/state-layout.ts'
import { zeroSlices } from '../../exchange/slices.ts'
import { loadableRanges } from '../../job/prepare/check-named-state.ts'
import type { Part } from '../../spec/parts.ts'
import { strategyNamed } from '../../strategies/index.ts'
import { manifestOf, noteHash, type RestoreOptions } from './checkpoints.ts'
import type { TrainingRun } from './run.ts'
import { checkFinite, whileUnchanged } from './state-readers.ts'

/** A write in progress. Both promises reject if it fails. */
export interface PartWrite {
  /** Resolves when the arenas have been read. No step may be applied until then. */
  read: Promise<void>
  /** Resolves when the files are on the disk, with their names relative to the job's folder. */
  files: Promise<string[]>
}

/** Returns the name of the checkpoint of a run's current step. */
export function partCheckpointName(run: TrainingRun, { generation = 0 }: CheckpointExtra): string {
  return checkpointName(run.progress.step, generation)
}

/**
 * Starts to write this trainer's file of a checkpoint, straight from the arenas, which must be up to date on the host. The first part also
 * writes the manifest. Nothing is written if the run has diverged.
 */
export function writePart(run: TrainingRun, { index, count }: Part, extra: CheckpointExtra): PartWrite {
  const folder = `checkpoints/${partCheckpointName(run, extra)}`
  const [state, manifest] = [`${folder}/${stateFiles(count)[index]}`, `${folder}/${MANIFEST_FILE}`]
  const fields = { ...manifestOf(run, extra), format: SPLIT_CHECKPOINT_FORMAT, parts: count, parameters: undefined }
  const { parameters, optimizer, state: strategy } = run.arenas
  const arenas = { parameters, optimizer, state: strategy }
  const { step } = run.progress
  const best = run.best?.save()
  const hash = new WriteHash()
  let written = Promise.resolve()
  const readArenas = async () => {
    await checkFinite(run, step, arenas)
    await mkdir(join(run.folder, folder), { recursive: true })
    await new Promise<void>((onRead, reject) => {
      written = writePartFile(join(run.folder, state), rangesOf(run), arenas, { onRead: () => onRead(), hash }, best)
      written.catch(reject)
    })
  }
  const read = whileUnchanged(run, readArenas, extra.generation)
  const files = read.then(async () => {
    await written
    await noteHash(join(run.folder, state), hash)
    await best?.wrote(join(run.folder, state), { parts: count })
    if (index > 0) return [state]
    await writeAtomically(join(run.folder, manifest), `${JSON.stringify(fields, null, 2)}\n`)
    return [state, manifest]
  })
  return { read, files }
}

/**
 * Loads the rows that this trainer holds from a checkpoint.
 *
 * @param paths - the checkpoint's files that have those rows
 * @returns warnings
 * @throws InvalidParametersError if the checkpoint does not match the model or the optimizer
 */
export async function restoreByName(
  run: TrainingRun,
  saved: SavedRun,
  paths: string[],
  { signal, onlyStrategy }: RestoreOptions = {}
): Promise<string[]> {
  const { engine, arenas, job } = run
  const { strategy, seed } = job.spec
  const sameStrategy = saved.strategy.name === strategy
  const tensors = await SavedTensors.open(paths, saved, sameStrategy ? strategyNamed(strategy).stateArrays : 0)
  const path = dirname(saved.state)
  signal?.throwIfAborted()
  // A partial state must never be reported in a vote.
  run.initialised = false
  const script = engine.loop.packsState && !onlyStrategy ? await fitScriptState(run, path, tensors, signal) : undefined
  const isWanted = ({ arena }: NamedRange) => (arena === 'state' ? sameStrategy : !onlyStrategy && !(arena === 'optimizer' && script))
  const wanted = rangesOf(run).filter(isWanted)
  const ranges = loadableRanges(path, tensors, wanted)
  if (!onlyStrategy) {
    if (saved.earlierFormat !== undefined) engine.initialize('layout', seed, arenas.parameters.subarray(0, engine.layout.total))
    engine.initialize('statistics', seed, arenas.parameters.subarray(engine.layout.total))
    await new SlicedWork(zeroSlices(arenas.optimizer), signal).done
    signal?.throwIfAborted()
    arenas.optimizer.set(script?.head ?? [])
  }
  clearState(arenas)
  await tensors.load([...ranges, ...(script?.ranges ?? [])], arenas, signal)
  signal?.throwIfAborted()
  run.progress = { ...saved.progress }
  run.initialised = true
  const isLost = (range: NamedRange) => range.arena === 'state' && isTiedToLayout(range.name) && !ranges.includes(range)
  if (!wanted.some(isLost)) return []
  return [`the model was split in another way in the checkpoint, so state of ${strategy} such as a codec's residual starts from zero`]
}

/** Gives a script's `optimizer` arena the size of its saved state. It returns the converted state if the model was split in another way. */
async function fitScriptState({ engine, arenas, part }: TrainingRun, path: string, tensors: SavedTensors, signal?: AbortSignal) {
  const { parameters } = engine.layout
  const own = tensors.tensors.get(tiedOptimizerName(parameters))?.shape[0]
  const isStage = part?.split === 'pipeline'
  const converted =
    own === undefined ? await reshardScriptState(path, tensors, { shard: isStage ? undefined : part, isStage, parameters }) : undefined
  signal?.throwIfAborted()
  if (engine.state.isResizable) resizeOptimizer(arenas, own ?? converted!.floats)
  return converted
}

function rangesOf({ engine, step, arenas, job }: TrainingRun): NamedRange[] {
  const arrays = strategyNamed(job.spec.strategy).stateArrays ?? 0
  return namedRanges(stateLayoutOf(engine, step.optimizer, { floats: arenas.state.length, arrays }))
}
