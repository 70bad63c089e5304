import { existsSync } from 'node:fs'
import { mkdir, rm } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { digestId } from '../../../actors/index.ts'
import { GradmeshError, withMaskedArguments } from '../../../common/index.ts'
import { preprocessingDigests, withResplit } from '../../../datasets/index.ts'
import { checkpointName, type Progress } from '../../../jobs/records.ts'
import { WriteHash, writeAtomically, writeHashNote } from '../../../system/disk/index.ts'
import { BEST_NAME } from '../../checkpoint/named-state.ts'
import { OPTIMIZER_KEY } from '../../checkpoint/part-files.ts'
import { type StreamedTensor, streamSafetensors, type WriteOptions, writeSafetensors } from '../../checkpoint/safetensors.ts'
import { CHECKPOINT_FORMAT, type CheckpointExtra } from '../../checkpoint/saved-run.ts'
import { clearState, resizeOptimizer, type StateArenas, sharedFloats, tensorsOf, usageSize } from '../../engines/arenas.ts'
import { SlicedWork } from '../../engines/sliced-work.ts'
import { copySlices, type Slices } from '../../exchange/slices.ts'
import { checkShapes } from '../../job/prepare/check-checkpoint.ts'
import { strategyNamed } from '../../strategies/index.ts'
import type { TrainingRun } from './run.ts'
import { checkFinite, readsInPlace, whileUnchanged, withScriptState } from './state-readers.ts'
import { trainedState } from './trained-state.ts'

/**
 * Writes a checkpoint of a run's current state. If `readsInPlace` holds, the caller must not train until it is written. Otherwise the
 * state is copied first, so training may continue meanwhile.
 *
 * @returns its name and its files, relative to the job's folder
 * @throws GradmeshError if the run has diverged; nothing is written then
 */
export async function writeCheckpoint(run: TrainingRun, extra: ExtraFields): Promise<WrittenCheckpoint> {
  const { exclusively } = run
  const own = savedArenas(run)
  if (readsInPlace(run)) return await whileUnchanged(run, () => writeWithScript(run, own, extra), extra.generation)
  const blank = (name: keyof StateArenas) => new Float32Array(own[name].length)
  const copies = { parameters: sharedFloats(own.parameters.length), optimizer: blank('optimizer'), state: blank('state') }
  function* copy(): Slices {
    for (const name of ['parameters', 'optimizer', 'state'] as const) yield* copySlices(copies[name], own[name])
  }
  if (exclusively === undefined) new SlicedWork(copy()).finish()
  else await exclusively(['parameters', 'optimizer'], copy)
  return await writeWithScript(run, copies, extra)
}

/** Leaves out what a strategy rebuilds, and what {@link writeWithScript} adds. */
function savedArenas({ arenas, engine, job }: TrainingRun): StateArenas {
  const none = new Float32Array(0)
  return {
    parameters: arenas.parameters,
    optimizer: engine.update.storeOptimizer === undefined ? arenas.optimizer : none,
    state: strategyNamed(job.spec.strategy).rebuildsState ? none : arenas.state
  }
}

/** The script of an asynchronous job stores its attached objects only on request. */
function writeWithScript(run: TrainingRun, arenas: StateArenas, extra: ExtraFields, onRead?: OnRead): Promise<WrittenCheckpoint> {
  if (run.engine.update.storeOptimizer === undefined) return writeState(run, arenas, extra, onRead)
  return withScriptState(run, optimizer => writeState(run, { ...arenas, optimizer }, extra, onRead))
}

/**
 * Starts to write a checkpoint. Training may continue once `read` has resolved, which is before the files are flushed if `readsInPlace`
 * holds. Both promises reject if the write fails until then.
 *
 * @param onUnflushed - if `read` resolves before the flush, this is first awaited with the temporary path of the tensors
 */
export function startCheckpoint(run: TrainingRun, extra: ExtraFields, onUnflushed?: OnRead): Writing<WrittenCheckpoint> {
  if (!readsInPlace(run)) {
    const written = writeCheckpoint(run, extra)
    return { read: written.then(() => {}), written }
  }
  const arenas = savedArenas(run)
  // The best model and an engine's own files need the arenas for longer.
  const readsOnce = run.best === undefined && run.engine.state.snapshot === undefined
  return readThenFlush(run, extra.generation, release => {
    const onRead = async (temporary: string): Promise<void> => {
      await onUnflushed?.(temporary)
      release()
    }
    return writeWithScript(run, arenas, extra, readsOnce ? onRead : undefined)
  })
}

/** Whether all trainers that take every step together would write the same tensors. A strategy's own state differs between them. */
export function canMirror(run: TrainingRun): boolean {
  const hasOwnState = run.arenas.state.length > 0 && !strategyNamed(run.job.spec.strategy).rebuildsState
  return readsInPlace(run) && run.best === undefined && !hasOwnState
}

/** Like {@link startCheckpoint}, but it writes only the tensors, to `path`. See jobs/files/mirrors.ts. */
export function startMirror(run: TrainingRun, path: string, generation: number): Writing<void> {
  const arenas = savedArenas(run)
  return readThenFlush(run, generation, async onRead => {
    await mkdir(dirname(path), { recursive: true })
    await writeTensors(path, run, arenas, { onRead })
  })
}

/** Keeps the arenas unchanged until `write` releases them or ends. */
function readThenFlush<T>(run: TrainingRun, generation: number | undefined, write: (release: () => void) => Promise<T>): Writing<T> {
  let writing: Promise<T>
  const readArenas = () =>
    new Promise<void>((release, reject) => {
      writing = write(() => release())
      writing.then(() => release(), reject)
    })
  const read = whileUnchanged(run, readArenas, generation)
  return { read, written: read.then(() => writing) }
}

type Writing<T> = { read: Promise<void>; written: Promise<T> }
type OnRead = WriteOptions['onRead']
type ExtraFields = Pick<CheckpointExtra, 'step' | 'generation'>

export interface WrittenCheckpoint {
  name: string
  step: number
  files: string[]
}

/** Returns the manifest of a checkpoint of a run's current state. */
export function manifestOf(run: TrainingRun, extra: ExtraFields) {
  const { job, engine } = run
  return {
    format: CHECKPOINT_FORMAT,
    job: job.job,
    ...run.progress,
    seed: job.spec.seed,
    data: job.fingerprint.digest,
    contents: withResplit(run.dataset, job.isResplit).contents,
    preprocessing: preprocessingDigests(run.dataset),
    optimizer: job.spec.optimizer,
    spec: withMaskedArguments(job.spec),
    parameters: engine.layout.total,
    scriptFormat: job.script?.format,
    stage: job.script?.stage,
    hyperparameters: engine.script?.hyperparameters,
    frozenValues: engine.state.frozenValues,
    initialLoss: run.initialLoss,
    lossScale: run.scaler?.save(),
    bestStep: run.best?.history?.step,
    ...extra
  }
}

async function writeState(run: TrainingRun, arenas: StateArenas, extra: ExtraFields, onRead?: OnRead): Promise<WrittenCheckpoint> {
  const { engine } = run
  const { step = run.progress.step } = extra
  const name = checkpointName(step)
  const folder = join(run.folder, 'checkpoints', name)
  const { parameters, optimizer } = arenas
  const best = run.best?.save()
  const trained = { step, rate: run.lastRate ?? run.rate(), parameters, optimizer }
  const manifest = manifestOf(run, extra)
  await checkFinite(run, step, arenas)
  await probeLoss(run, step, parameters)
  await mkdir(folder, { recursive: true })
  try {
    await writeTensors(join(folder, 'state.safetensors'), run, arenas, { best, onRead })
    const own = engine.state.snapshot?.(trainedState(trained, engine, run.step.optimizer.stateParts)) ?? []
    for (const { name, parts } of own) await writeAtomically(join(folder, name), parts)
    await writeAtomically(join(folder, 'manifest.json'), JSON.stringify(manifest, null, 2) + '\n')
    await best?.wrote(join(folder, 'state.safetensors'), { parameters: engine.layout.total })
    const names = ['state.safetensors', ...own.map(f => f.name), 'manifest.json']
    return { name, step, files: names.map(file => `checkpoints/${name}/${file}`) }
  } catch (error) {
    // The next attempt needs the space, and has another step.
    if (!existsSync(join(folder, 'manifest.json'))) await rm(folder, { recursive: true, force: true })
    throw error
  }
}

type Best = ReturnType<NonNullable<TrainingRun['best']>['save']>

async function writeTensors(
  path: string,
  { engine }: TrainingRun,
  arenas: StateArenas,
  { best, onRead }: { best?: Best | undefined; onRead?: OnRead }
) {
  const { parameters, optimizer, state } = arenas
  const hash = new WriteHash()
  await writeSafetensors(
    path,
    [
      ...tensorsOf(engine).map(({ name, shape, offset, size }) => ({ name, shape, data: parameters.subarray(offset, offset + size) })),
      { name: '@optimizer', shape: [optimizer.length], data: optimizer },
      ...(state.length > 0 ? [{ name: '@strategy', shape: [state.length], data: state }] : []),
      ...(best?.tensors.length ? [{ name: BEST_NAME, shape: [parameters.length], chunks: joined(best.tensors) }] : [])
    ],
    { ...best?.metadata, ...(engine.update.optimizerTensors && { [OPTIMIZER_KEY]: JSON.stringify(engine.update.optimizerTensors) }) },
    { onRead, hash }
  )
  await noteHash(path, hash)
}

/** Spares the node from reading a file again, if it was hashed while it was written. */
export async function noteHash(path: string, hash: WriteHash): Promise<void> {
  const digest = hash.digest()
  if (digest !== undefined) await writeHashNote(path, digestId(digest))
}

async function* joined(tensors: readonly StreamedTensor[]): AsyncGenerator<Float32Array> {
  for (const { chunks } of tensors) yield* chunks
}

/** Computes the loss of parameters that are about to be saved; see `DivergenceDetector.checkProbe`. */
async function probeLoss(run: TrainingRun, step: number, parameters: Float32Array) {
  const { probe, initialLoss, engine, dataset, divergence, watchdog } = run
  if (probe === undefined || initialLoss === undefined || engine.loop.scoresModel) return
  try {
    const computing = run.memory.evaluate(async size => {
      const sums = { lossSum: 0, denominator: 0 }
      for (let start = 0; start < probe.length; start += size) {
        const outcome = await engine.forward(await dataset.train.load(probe.slice(start, start + size)), parameters, {
          unchanged: start > 0
        })
        sums.lossSum += outcome.lossSum
        sums.denominator += outcome.denominator
      }
      return sums
    })
    const { lossSum = 0, denominator = 0 } = (await watchdog.optional(watchdog.watch('checking a checkpoint', computing))) ?? {}
    if (denominator !== 0) divergence.checkProbe(step, lossSum / denominator, initialLoss, engine.statistics.total > usageSize(engine))
  } catch (error) {
    // The state is finite, and it is most worth saving when the engine has failed. The next step or evaluation reports that failure.
    if (!(error instanceof GradmeshError)) throw error
  }
  divergence.throwIfDiverged()
}

export interface RestoreOptions {
  /** It is aborted when the arenas may already hold a state from another trainer, which must not be overwritten. */
  signal?: AbortSignal | undefined
  /** Loads only the state of the strategy, because the other arenas have been loaded already. */
  onlyStrategy?: boolean
}

/**
 * Loads a checkpoint into a run.
 *
 * @param sameStrategy - whether the job uses the strategy that wrote the checkpoint; otherwise the strategy's state starts as zeros
 * @throws InvalidParametersError if the checkpoint does not match the model or the optimizer
 */
export async function restoreCheckpoint(
  run: TrainingRun,
  path: string,
  progress: Progress,
  sameStrategy: boolean,
  { signal, onlyStrategy }: RestoreOptions = {}
) {
  const { engine, arenas } = run
  await streamSafetensors(path, async file => {
    const load = async (name: string, into: Float32Array): Promise<void> => {
      // Reading straight into the arena would still write to it after the signal has been aborted.
      for await (const { offset, values } of file.chunks(name)) {
        signal?.throwIfAborted()
        into.set(values, offset)
      }
    }
    signal?.throwIfAborted()
    checkShapes(path, file.tensors, engine, run.step.optimizer)
    // A partial state must never be reported in a vote.
    run.initialised = false
    if (!onlyStrategy) {
      // `checkShapes` lets only optional statistics be missing.
      const tensors = tensorsOf(engine).filter(({ name }) => file.tensors.has(name))
      if (tensors.length < tensorsOf(engine).length)
        engine.initialize('statistics', run.job.spec.seed, arenas.parameters.subarray(engine.layout.total))
      for (const { name, offset } of tensors) await load(name, arenas.parameters.subarray(offset))
      if (engine.state.isResizable) resizeOptimizer(arenas, file.tensors.get('@optimizer')?.shape[0] ?? 0)
      if (arenas.optimizer.length > 0) await load('@optimizer', arenas.optimizer)
    }
    signal?.throwIfAborted()
    if (sameStrategy && file.tensors.get('@strategy')?.shape.join() === String(arenas.state.length)) await load('@strategy', arenas.state)
    else clearState(arenas)
  })
  signal?.throwIfAborted()
  run.progress = { ...progress }
  run.initialised = true
}
