/** The process that collects the files of a model, opens them as every trainer will, and runs the trial batches. See `prepareModel`. */
import { mkdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { fromWireError, GradmeshError, InvalidParametersError, toWireError } from '../../../common/index.ts'
import { connectToParent, ignoreGroupSignals, type Side } from '../../../system/ipc/index.ts'
import type { Engine } from '../../engines/engine.ts'
import { engineNamed } from '../../engines/registry.ts'
import { modelFileName } from '../../names/model-file.ts'
import { isPlugin } from '../../names/plugins.ts'
import { createOptimizer } from '../../optimizers/index.ts'
import { loadPlugins } from '../../plugins/load.ts'
import type { JobSpec } from '../../spec/index.ts'
import { strategyNamed } from '../../strategies/index.ts'
import { checkCheckpoint } from './check-checkpoint.ts'
import type { PrepareData, PreparedModel, PrepareProcess } from './prepare.ts'
import { writeRestored } from './restore.ts'
import { runTrial } from './trial.ts'

/** A larger model is not tried, because the trial holds several copies of its parameters on a node that may only submit jobs. */
const MAX_TRIAL_PARAMETERS = 2 ** 27

let prepared: { request: PrepareData; engine: Engine }

async function prepare(request: PrepareData): Promise<PreparedModel> {
  const { context, folder, snapshot, checkpoint, engines } = request
  const { model, optimizer, strategy } = context.spec as JobSpec
  const { plan } = context
  loadPlugins(context.spec, folder)
  const name = modelFileName(model)
  const definition = await engineNamed(context.spec.engine, engines)
  const files = (await definition.collect?.(context.spec, name)) ?? []
  if (files.length > 0 || definition.copyFiles !== undefined) await mkdir(folder, { recursive: true })
  for (const { name, content } of files) await writeFile(join(folder, name), content, { flush: true })
  const names = [...files.map(file => file.name), ...((await definition.copyFiles?.(context.spec, folder)) ?? [])]
  try {
    const opened = await definition.open({
      ...context,
      ...(plan && { plan: { ...plan, hasLocalSteps: strategy !== undefined && strategyNamed(strategy).rounds } }),
      folder,
      python: request.python,
      mode: 'check',
      provider: 'cpu',
      threads: 1
    })
    // A plug-in checks its settings when it is given the model's layout.
    if (isPlugin(optimizer?.name)) createOptimizer(optimizer, opened.layout)
    if (snapshot !== undefined) await writeRestored(snapshot, opened)
    const notes = [...opened.report.notes, ...(checkpoint === undefined ? [] : await checkCheckpoint(checkpoint, opened))]
    prepared = { request, engine: opened }
    const { report, layout, update } = opened
    const measured = report.measured && {
      ...report.measured,
      optimizerFloats: (update.optimizer ?? createOptimizer(optimizer, layout)).stateFloats / layout.total
    }
    const { summary, usesOwnOptimizer, differences, batchNorm } = report
    return { names, notes, summary, parameters: layout.total, usesOwnOptimizer, differences, batchNorm, measured }
  } catch (error) {
    // The user knows the file by the path that was given.
    if (error instanceof GradmeshError)
      throw fromWireError({ ...toWireError(error), message: error.message.replaceAll(join(folder, name), model) })
    throw error
  }
}

async function tryModel({ context, trial }: PrepareData, engine: Engine): Promise<void> {
  try {
    if (trial !== undefined && !engine.report.skipTrial && engine.layout.total <= MAX_TRIAL_PARAMETERS) await runTrial(trial, engine)
  } catch (error) {
    // Other errors, such as running out of memory, are local. The trainers may run elsewhere, and they report their own errors.
    if (error instanceof InvalidParametersError) throw new InvalidParametersError(`${context.spec.model}: ${error.message}`)
  } finally {
    await engine.close()
  }
}

ignoreGroupSignals()
connectToParent<Side, PrepareProcess>({ calls: { prepare, tryModel: () => tryModel(prepared.request, prepared.engine) } })
