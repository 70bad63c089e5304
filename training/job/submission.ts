// Turns a submitted training job into its record. The files next to this one hold the steps.

import { randomInt } from 'node:crypto'
import { copyFile, mkdir, readdir, readFile, rm, stat, writeFile } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { InvalidParametersError } from '../../common/index.ts'
import type { DataSummary } from '../../datasets/index.ts'
import { describeMissingFiles, findDeliveredFiles, packSnapshot } from '../../files/index.ts'
import { withoutSecrets } from '../../files/projects/index.ts'
import type { Submission } from '../../jobs/index.ts'
import { packEnvironment } from '../../jobs/python/index.ts'
import { type Block, type jobRecordFields, MANIFEST_FILE, stateFiles, TENSOR_PIECES_FEATURE } from '../../jobs/records.ts'
import { SCRIPT_FORMAT } from '../checkpoint/earlier-scripts.ts'
import { readManifest, readSavedRun, type SavedRun } from '../checkpoint/saved-run.ts'
import { pinnedTo } from '../engines/probe.ts'
import { inspectKeras, scalingWarnings, withCompiledSettings } from '../engines/pytorch/keras.ts'
import { checkOwnDataOptions, ownDataset, UNCHECKED_DATA, UNKNOWN_DATA } from '../engines/pytorch/own-data.ts'
import { SIGNATURE_FILE } from '../engines/pytorch/signature.ts'
import { findProgram } from '../engines/pytorch/source.ts'
import { writeResumed } from '../engines/script/resumed.ts'
import { modelFileName, sourceOf } from '../model/index.ts'
import { bundleFileName, pluginsOf, withPluginPaths } from '../names/plugins.ts'
import { isKerasFile, PYTORCH_ENGINE } from '../names/pytorch.ts'
import { kindOf } from '../spec/applicable.ts'
import { foundSettings, seedSetting } from '../spec/effective-settings.ts'
import { loopOf } from '../spec/loop-owner.ts'
import { type ResolvedSpec, samplesPerStep } from '../spec/spec.ts'
import { replicasOf } from '../spec/split.ts'
import { type StrategyTraits, traitsOf } from '../strategies/index.ts'
import { checkDifferences, synchronizeBatchNorm } from './cut-batches.ts'
import { inspectData, usesOwnData } from './data.ts'
import { prepareToFit, resolveShards } from './fit-model.ts'
import { checkBatch, withEpochs, zeroLrWarning } from './length.ts'
import { inspectPlugins } from './prepare/inspect.ts'
import { type PrepareData, type PreparedModel, type PrepareOptions, prepareModel } from './prepare/prepare.ts'
import { isSnapshot } from './prepare/restore.ts'
import { type JobRecord, SPEC_VERSION } from './records.ts'
import { atEpochStart, checkResumePoint, manifestAtEpochStart } from './resume-point.ts'
import { packUncheckedScript } from './script/submission.ts'
import { withShortJobDefaults } from './short-jobs.ts'
import type { TrainerInit } from './trainer-actor.ts'
import { weakDefaultsWarnings } from './weak-defaults.ts'
import { workerAdvice } from './worker-advice.ts'

/**
 * Checks a job's plug-ins, data, model and starting checkpoint against each other, and copies the files that travel with the job into its
 * folder.
 *
 * @returns the fields of the job's record, whose specification includes the settings that follow from those inputs
 */
export async function prepareJob(
  { restartEpoch, ...submitted }: ResolvedSpec,
  submission: Submission,
  node: Pick<TrainerInit, 'data' | 'engines' | 'python'>
): Promise<Omit<JobRecord, keyof typeof jobRecordFields>> {
  const { folder, warnings, details, signal } = submission
  const workers = replicasOf(submitted, submission.workers)
  const modelFolder = join(folder, 'model')
  const samples = samplesPerStep(submitted, workers)

  const bundles = pluginsOf(submitted).length > 0 ? await inspectPlugins({ spec: submitted, folder: modelFolder }, signal) : undefined
  const strategy = bundles?.strategy ?? traitsOf(submitted)
  // The submitter's paths mean nothing on other nodes, so the record names the bundles.
  let given = withPluginPaths(withoutSecrets(submitted), bundleFileName)

  const { resume, optimizer, seed } = given
  const checkpoint = resume === undefined || isSnapshot(resume) ? undefined : await latestCheckpoint(resume)
  const manifest = checkpoint === undefined ? undefined : await readManifest(join(checkpoint, 'manifest.json'))
  const from = manifest !== undefined && restartEpoch ? atEpochStart(manifest) : manifest
  const python = given.engine === PYTORCH_ENGINE ? node.python : undefined
  const program = python && (await findProgram(given))
  const environment = python && (await packEnvironment(submitted, python, { ...submission, subfolder: 'model', program }))
  const preparing = { signal, engines: node.engines, python: environment?.python }
  const keras = environment && isKerasFile(given.model) ? await inspectKeras(given.model, environment.python, signal) : undefined
  if (keras !== undefined) given = withCompiledSettings(given, keras)
  if (given.shard === 'auto') {
    const measure = (context: PrepareData['context']) => prepareModel(context, modelFolder, preparing)
    const { shard, workers, summary } = await resolveShards(
      given,
      await contextFor(given, strategy, submission, node.data),
      submission,
      measure
    )
    const record = await prepareJob(
      { ...submitted, restartEpoch, shard: shard === 1 ? undefined : shard },
      { ...submission, workers },
      node
    )
    details['model'] = [...(details['model'] as string[]), summary]
    return record
  }
  warnings.push(...workerAdvice(submitted, submission))
  const beginsStrategy = manifest === undefined || (manifest.strategy['name'] ?? given.strategy) !== given.strategy
  if (beginsStrategy) warnings.push(...weakDefaultsWarnings(given))
  const loop = loopOf(given)
  // The metrics would otherwise report the script's learning rate multiplied by the job's schedule.
  if (loop.callsOptimizer) given = { ...given, schedule: { policy: 'fixed' } }
  // A checkpoint continues in the order of the seed with which it was trained.
  if (given.ownSeed && manifest?.seed !== undefined && !manifest.usesOwnSeed) {
    delete given.ownSeed
    given.seed = manifest.seed
  }
  // A resumed script must draw what it drew before, such as the split of its data.
  if (given.ownSeed) given.drawnSeed = manifest === undefined ? (given.drawnSeed ?? randomInt(2 ** 31)) : (manifest.drawnSeed ?? given.seed)
  const localGpus = manifest === undefined ? (given.localGpus ?? (submission.hasUpload ? 0 : submission.gpus)) : manifest.localGpus
  delete given.localGpus
  if (given.scriptArgs !== undefined && localGpus !== undefined && localGpus > 1) given.localGpus = localGpus
  // Without a record of the values with which a script began, the user's edit cannot be told from a change by the training.
  if (given.scriptArgs !== undefined && manifest?.hyperparameters !== undefined) given.newHyperparameters = true
  // A run's checkpoints are in its folder, next to the files of its script.
  if (loop.writesFiles && checkpoint !== undefined && basename(dirname(checkpoint)) === 'checkpoints') {
    const run = dirname(dirname(checkpoint))
    const delivered = await findDeliveredFiles(run, given.project)
    const missing = [...delivered].flatMap(([path, file]) => (file === undefined ? path : []))
    if (missing.length > 0) warnings.push(describeMissingFiles(missing))
    await submission.addInputs(await packSnapshot(run, folder, ['project', 'output'], delivered))
  }
  let ownOptimizer: boolean | undefined
  let batchNorm: PreparedModel['batchNorm']
  const script = given.scriptArgs && {
    format: SCRIPT_FORMAT,
    ...(manifest?.earlierFormat !== undefined && { earlierFormat: manifest.earlierFormat }),
    ...(manifest?.stage && { stage: manifest.stage })
  }
  // An embedded node has no other job with which to share pieces.
  if (script !== undefined && !submission.isEmbedded) submission.requires.push(TENSOR_PIECES_FEATURE)
  const prepare = async (context: PrepareData['context'], options?: PrepareOptions): Promise<string[]> => {
    const isSplit = (given.shard ?? given.pipeline) !== undefined
    const resumed =
      checkpoint === undefined ? undefined : { folder: checkpoint, optimizer, hasWeights: given.weights !== undefined, isSplit, seed }
    const read = (context: PrepareData['context']) => {
      // A script that is cut into stages runs here up to its first micro-batch, and may choose its settings by the GPU that it finds.
      const gpu = script && submission.borrowGpu?.()
      const { python } = preparing
      return prepareModel({ ...context, script }, modelFolder, {
        ...preparing,
        ...(gpu && python && { python: { ...python, env: { ...python.env, ...pinnedTo(gpu.device) } } }),
        ...(!context.plan?.measures && { checkpoint: resumed, ...options })
      }).finally(() => gpu?.release())
    }
    const buildsModule = ['module', 'keras'].includes(kindOf(given))
    const prepared = await (buildsModule ? prepareToFit(given, context, submission, read) : read(context))
    if (kindOf(given) === 'module' && manifest === undefined) checkDifferences(given, prepared.differences ?? [], submission)
    batchNorm = prepared.batchNorm
    warnings.push(...prepared.notes)
    if (kindOf(given) === 'module') ownOptimizer = prepared.usesOwnOptimizer
    details['parameters'] = prepared.parameters
    if (prepared.summary?.length) details['model'] = prepared.summary
    return prepared.names
  }

  const packResumed = async (): Promise<string[]> => {
    if (script === undefined || manifest === undefined) return []
    const { stage, hyperparameters } = manifest
    return [await writeResumed(modelFolder, { job: basename(folder), stage: stage?.number ?? 1, hyperparameters })]
  }
  const addPlugins = async () =>
    bundles && { files: await submission.addInputs(bundles.names.map(name => `model/${name}`)), synchronous: strategy.synchronous }

  if (script !== undefined && given.pipeline === undefined) {
    checkOwnDataOptions(given.data)
    const names = await packUncheckedScript(given, modelFolder, environment!.python, submission)
    names.push(...(await packResumed()))
    const saved = checkpoint === undefined ? undefined : await savedRunIn(checkpoint)
    // The check adds the script's loops, unless the job has to wait for its devices.
    details['settings'] = seedSetting(given)
    return {
      specVersion: SPEC_VERSION,
      spec: { ...given, model: modelFileName(given.model), ...(checkpoint !== undefined && { resume: checkpoint }) },
      fingerprint: ownDataset(UNCHECKED_DATA).fingerprint,
      script: { ...script, isUnchecked: true },
      model: await submission.addInputs(names.map(name => `model/${name}`)),
      environment: await submission.addInputs(environment!.names),
      resume: saved && (await addCheckpoint(checkpoint!, saved, submission)),
      ...resumesOf(manifest),
      plugins: await addPlugins()
    }
  }

  let modelFiles: string[] | undefined
  if (usesOwnData(given)) {
    // The datasets of a PyTorch model are known only once its code has run.
    checkOwnDataOptions(given.data)
    modelFiles = await prepare({ spec: given, data: UNKNOWN_DATA, plan: { stepSamples: samples } })
  }
  const data = await inspectData(given, strategy, submission, node.data, from, keras?.inputs)
  const { fingerprint, preprocessing, isResplit, trial } = data
  const { count } = fingerprint
  if (keras !== undefined) warnings.push(...scalingWarnings(keras, { ...data.described, ...(details.data as DataSummary) }))

  checkBatch(data.spec, workers, count, strategy)
  const warning = zeroLrWarning(data.spec, samples, count, from)
  if (warning !== undefined) warnings.push(warning)
  // An asynchronous job's limit of steps ends up in its epochs, so this comes first.
  const fitted = beginsStrategy ? withShortJobDefaults(data.spec, count, samplesPerStep(data.spec, workers)) : { ...data, warnings: [] }
  warnings.push(...fitted.warnings)
  const spec = loop.plansEpochs ? fitted.spec : withEpochs(fitted.spec, samples, count, from, strategy)

  // A snapshot of another framework is converted into a checkpoint while the model is prepared.
  const converted = join(folder, 'snapshot')
  const snapshot =
    resume !== undefined && isSnapshot(resume) ? { path: resume, folder: converted, optimizer, seed, samples, count } : undefined
  const plan = { stepSamples: samples, count, batch: trial.train.batch }
  const context = { spec: { ...spec, resume: checkpoint ?? resume }, data: data.described, plan }
  modelFiles ??= await prepare(context, { trial, snapshot })
  if (script === undefined && batchNorm !== undefined) synchronizeBatchNorm(spec, batchNorm, submission)
  if (ownOptimizer) spec.compiled = ['optimizer']
  else if (kindOf(spec) === 'module') delete spec.compiled
  if (spec.engine === PYTORCH_ENGINE) details['settings'] = foundSettings(spec)
  // The run's folder keeps the options for a resume.
  if (fitted.spec !== data.spec) details['settings'] = { ...(details['settings'] as object), strategyOptions: spec.strategyOptions }
  const model = await addModel(spec, [...modelFiles, ...(await packResumed())], submission)
  const environmentFiles = await submission.addInputs(environment?.names ?? [])

  const source = snapshot?.folder ?? checkpoint
  let start: Block[] | undefined
  if (source !== undefined) {
    const saved = await savedRunIn(source)
    checkResumePoint(snapshot?.path ?? source, restartEpoch ? atEpochStart(saved) : saved, spec, data.change, strategy)
    start = await addCheckpoint(source, saved, submission, restartEpoch)
    await rm(converted, { recursive: true, force: true })
  }

  const isModelFile = model !== undefined && (spec.engine !== undefined || sourceOf(spec.model) !== undefined)
  return {
    specVersion: SPEC_VERSION,
    // As with the plug-ins, the record names the model's file as the job stores it.
    spec: isModelFile ? { ...spec, model: modelFileName(spec.model) } : spec,
    fingerprint,
    preprocessing,
    ...(isResplit && { isResplit }),
    model,
    environment: environment && environmentFiles,
    resume: start,
    ...resumesOf(manifest),
    ...(script && { script }),
    plugins: await addPlugins()
  }
}

function savedRunIn(folder: string): Promise<SavedRun> {
  return readSavedRun({ state: join(folder, 'state.safetensors'), manifest: join(folder, 'manifest.json') })
}

function resumesOf(manifest: Omit<SavedRun, 'state'> | undefined): Pick<JobRecord, 'resumes'> {
  return manifest?.job === undefined ? {} : { resumes: { job: manifest.job, step: manifest.progress.step } }
}

/** Returns what a model needs to be measured. The data is inspected again once the job's split is known, and only that is reported. */
async function contextFor(spec: ResolvedSpec, strategy: StrategyTraits, submission: Submission, folders: TrainerInit['data']) {
  const plan = { stepSamples: samplesPerStep(spec, submission.workers) }
  if (usesOwnData(spec)) return { spec, data: UNKNOWN_DATA, plan }
  const data = await inspectData(spec, strategy, { ...submission, warnings: [], requires: [], details: {} }, folders)
  return { spec: data.spec, data: data.described, plan: { ...plan, count: data.fingerprint.count, batch: data.trial.train.batch } }
}

/** Returns the newest checkpoint in a run's folder, or the folder itself if it is a checkpoint. */
async function latestCheckpoint(path: string): Promise<string> {
  const holds = async (folder: string) => (await stat(join(folder, 'manifest.json')).catch(() => undefined))?.isFile() === true
  if (await holds(path)) return path
  const folder = join(path, 'checkpoints')
  const names = (await readdir(folder).catch(() => [])).sort().reverse()
  for (const name of names) if (await holds(join(folder, name))) return join(folder, name)
  throw new InvalidParametersError(`${path}: no checkpoint to resume from; it holds neither manifest.json nor checkpoints/`)
}

/** Adds the model's files to the job's inputs. A built-in model may have no files. */
async function addModel({ engine }: ResolvedSpec, names: string[], submission: Submission): Promise<Block[] | undefined> {
  const all = engine === PYTORCH_ENGINE ? [...names, SIGNATURE_FILE] : names
  const blocks = await submission.addInputs(all.map(name => `model/${name}`))
  return blocks.length === 0 ? undefined : blocks
}

/**
 * Adds a copy of the checkpoint in `source` to the job's inputs.
 *
 * @param restartEpoch - whether its unfinished epoch is to begin again
 */
async function addCheckpoint(source: string, saved: SavedRun, submission: Submission, restartEpoch = false): Promise<Block[]> {
  const folder = join(submission.folder, 'resume')
  const names = [...stateFiles(saved.parts), MANIFEST_FILE]
  await mkdir(folder, { recursive: true })
  await Promise.all(names.map(name => copyFile(join(source, name), join(folder, name))))
  const manifest = join(folder, 'manifest.json')
  if (restartEpoch) await writeFile(manifest, manifestAtEpochStart(await readFile(manifest, 'utf8'), saved))
  return await submission.addInputs(names.map(name => `resume/${name}`))
}
