/** The engine that trains a `torch.nn.Module` in a Python process. See docs/train/pytorch.md. */

import { createHash } from 'node:crypto'
import { constants, copyFile } from 'node:fs/promises'
import { basename, join } from 'node:path'
import { InvalidParametersError, TooLargeError } from '../../../common/index.ts'
import { parseLoss } from '../../../models/index.ts'
import { createAtomically } from '../../../system/disk/index.ts'
import { SCRIPT_FORMAT } from '../../checkpoint/earlier-scripts.ts'
import { codeFileName, isKerasFile, isOwnData, PYTORCH_ENGINE, WEIGHTS_FILE } from '../../names/pytorch.ts'
import type { OptimizerSpec } from '../../optimizers/index.ts'
import type { JobSpec } from '../../spec/index.ts'
import { loopOf } from '../../spec/loop-owner.ts'
import { splitOf } from '../../spec/split.ts'
import { strategyNamed } from '../../strategies/index.ts'
import { MAX_DEFAULT_BUCKETS, MIN_BUCKET_FLOATS } from '../default-buckets.ts'
import type { EngineContext, EngineDefinition } from '../engine.ts'
import type { CheckedScript } from '../script/description.ts'
import { ScriptEngine } from '../script/engine.ts'
import { readResumed } from '../script/resumed.ts'
import type { OpenedFile, PytorchEngine } from './engine.ts'
import { deviceOf, launch } from './launch.ts'
import { ModuleEngine } from './module-engine.ts'
import { openOuterRule } from './outer-rule.ts'
import type { JobPlan, LoopDescription, ModuleDescription } from './schema.ts'
import { Staging } from './shared-memory.ts'
import { checkSignature, readSignature, writeSignature } from './signature.ts'
import { describeSource, packScript, packSource } from './source.ts'
import { storeWeights } from './weights-file.ts'

/** glibc keeps freed memory below these sizes for itself, which would hide all that a part saves on a CPU. */
export const SPLIT_ENVIRONMENT = {
  MALLOC_MMAP_THRESHOLD_: process.env['MALLOC_MMAP_THRESHOLD_'] ?? String(2 ** 20),
  MALLOC_TRIM_THRESHOLD_: process.env['MALLOC_TRIM_THRESHOLD_'] ?? String(2 ** 24)
}

/** @param python - the interpreter that the node was started with */
export function pytorchEngine(python: string): EngineDefinition {
  return {
    name: PYTORCH_ENGINE,
    async collect(spec) {
      const { model, loss, scriptArgs, project, share } = spec as JobSpec
      if (loss !== undefined) parseLoss(loss)
      if (isKerasFile(model)) return []
      return scriptArgs === undefined
        ? [{ name: codeFileName(model), content: await packSource(model) }]
        : await packScript(model, project, { shared: share })
    },
    async copyFiles({ model, weights }, folder) {
      const names = isKerasFile(model) ? [codeFileName(model)] : []
      for (const name of names) await createAtomically(join(folder, name), copy => copyFile(model, copy, constants.COPYFILE_FICLONE))
      if (weights === undefined) return names
      await storeWeights(weights, join(folder, WEIGHTS_FILE))
      return [...names, WEIGHTS_FILE]
    },
    open: context => open(python, context)
  }
}

async function open(interpreter: string, { previous, ...context }: EngineContext): Promise<PytorchEngine> {
  const { data, folder, mode, provider, threads, volatile = false, localUpdates = false, buckets = 1, log, logValues, signal } = context
  // Nodes pass the whole specification, of which the interface promises only the part that simulations have too.
  const spec = context.spec as JobSpec
  const { seed, lr, optimizer, loss, freeze, ignoreLabel, labelSmoothing, syncBatchNorm, deterministic, weights } = spec
  const { exchange, recompute } = spec
  const loop = loopOf(spec)
  const { part, script, agree, output, folders } = context
  // Until the job has a main trainer, the output of the first one to start is shown.
  if (output && agree && script && !previous) output.isMain = (await agree(`output${part?.index ?? ''}`, true)).isFirst
  const split = context.plan?.measures ? { split: 'shard' as const, count: 1 } : splitOf(spec)
  const ownData = isOwnData(spec.data)
  const code = join(folder, codeFileName(spec.model))
  const isKeras = isKerasFile(spec.model)
  // What an earlier release has found out for its own job does not hold under the current rules.
  const hasEarlierFindings = script !== undefined && script.format < SCRIPT_FORMAT
  const submitted = mode === 'check' || script?.isUnchecked ? undefined : await readSignature(folder, script?.signature)
  const choseBuckets = context.mayChooseBuckets === true && part === undefined && deviceOf(provider, exchange) !== undefined
  const env = split === undefined ? context.python?.env : { ...SPLIT_ENVIRONMENT, ...context.python?.env }
  const staging = new Staging()
  const { python, description, file } = await launch(
    {
      python: interpreter,
      ...context.python,
      running: previous instanceof ScriptEngine ? await previous.handOver() : undefined,
      env,
      code,
      isKeras,
      provider,
      exchange,
      threads,
      deterministic,
      log,
      output,
      logValues,
      onOtherCode: context.onOtherCode,
      agree: agree && hasEarlierFindings ? (name, value) => agree(renamed(name), value) : agree,
      folders,
      signal
    },
    {
      ...{ mode, seed, lr, optimizer, loss, freeze, ignoreLabel, labelSmoothing, syncBatchNorm, ownData, volatile, buckets },
      ...{ recompute, split, part, cuts: spec.cuts },
      ...(part && { buckets: 1 }),
      ...(isKeras && { compiled: spec.compiled ?? [], ownRules: strategyNamed(spec.strategy).ownRules }),
      ...(spec.scriptArgs && scriptSettings(spec, script)),
      ...(spec.scriptArgs && { resumed: await readResumed(folder) }),
      ...(folders && { scriptArgs: folders.args, outputDir: folders.outputDir }),
      // Some operators have no 16-bit kernel for the CPU of the node that checks the job.
      precision: mode === 'check' ? undefined : spec.precision,
      weights: weights === undefined ? undefined : { path: join(folder, WEIGHTS_FILE), label: basename(weights), strict: false },
      findings: submitted?.findings,
      plan: context.plan && { ...planOf(spec, context.plan, staging), scaled: context.data.scaled?.kind },
      deviceRule: hasDeviceRule(optimizer),
      localUpdates,
      ...(choseBuckets && { buckets: MAX_DEFAULT_BUCKETS.pytorch, minBucketFloats: MIN_BUCKET_FLOATS }),
      inputs: ownData ? [] : data.inputs.map(input => input.name),
      // The built-in text datasets store their tokens as floats.
      mayBeTokens: data.shape.length === 1 && data.positions === data.shape[0] && !data.targets
    }
  ).finally(() => staging.close())
  try {
    // Python stops building such a module, and describes nothing else.
    if ('isLarge' in description) throw new TooLargeError(`${file} has more than ${context.plan?.maxParameters} parameters`)
    const { parameters, statistics, optimizerSize, frozenSum, resident, findings, sizes } = description
    const layout = createHash('sha256').update(JSON.stringify(description.whole ?? [parameters, statistics, optimizerSize]))
    const frozenValues = description.frozenValues ?? submitted?.frozenValues
    const signature = { layout: layout.digest('hex'), frozenSum: Number(frozenSum), frozenValues, data: description.data, findings }
    if (mode === 'check') await writeSignature(folder, signature)
    // A script compares its samples itself, once it has reached its loader.
    else if (submitted !== undefined && !hasEarlierFindings)
      checkSignature(file, submitted, loop.plansEpochs ? { ...signature, data: submitted.data } : signature)
    if (optimizerSize !== null && !loop.callsOptimizer) checkOwnOptimizer(spec, file)
    description.notes.push(...updateWarnings(description, spec, file))
    const couldBeResident = !volatile || (localUpdates && !loop.callsOptimizer)
    if (deviceOf(provider, exchange) !== undefined && couldBeResident && !resident) {
      log?.('warn', [
        'only sgd, adam and adamw without groups run on the device, so each step copies all parameters; define optimizer() to avoid that'
      ])
    }
    const summary = summaryOf(description, spec, file)
    if (mode === 'check' && !isKeras) summary.unshift(...(await describeSource(code)))
    const checked = async ({ data, findings, notes, summary: lines }: LoopDescription): Promise<CheckedScript> => ({
      signature: { ...signature, data, findings },
      parameters: part === undefined ? parameters.reduce((sum, { size }) => sum + size, 0) : undefined,
      summary: [...(await describeSource(code)), ...(part === undefined ? summary : []), ...lines],
      warnings: [...notes, ...scriptUpdateWarnings(spec.strategy)]
    })
    const opened: OpenedFile = {
      python,
      description: { ...description, choseBuckets, frozenValues },
      context: { ...context, spec },
      report: {
        notes: [...description.notes, ...(description.differences ?? [])],
        differences: description.differences,
        batchNorm: description.batchNorm ?? undefined,
        summary,
        warnings: [],
        // The Python process has tried the file's datasets itself. It cannot take a step with a model that it has only measured.
        skipTrial: description.data !== undefined || sizes !== undefined,
        usesOwnOptimizer: optimizerSize !== null && !strategyNamed(spec.strategy).ownRules,
        measured: sizes && { sizes, isResident: optimizerSize !== null || hasDeviceRule(optimizer) }
      }
    }
    const engine = loop.name === 'script' ? new ScriptEngine(opened, checked) : new ModuleEngine(opened)
    const { pythonRule } = strategyNamed(spec.strategy)
    if (pythonRule !== undefined && mode === 'train') {
      const init = { python: context.python?.python ?? interpreter, env: context.python?.env, cwd: folder, threads, log }
      engine.onClose = await openOuterRule(pythonRule, spec.strategyOptions ?? {}, engine.layout, init)
    }
    return engine
  } catch (error) {
    await python.close()
    throw error
  }
}

/** Returns another name for a finding, which has the greatest allowed length. */
const renamed = (name: string): string => createHash('sha256').update(`${SCRIPT_FORMAT} ${name}`).digest('hex').slice(0, 32)

function scriptSettings(spec: JobSpec, script: EngineContext['script']) {
  const { scriptArgs, logEvery, steps, ranks, ownSeed, strategy, keepBest, earlyStop } = spec
  const { rounds: hasLocalSteps = false, ownRules: sendsGradients = false } = strategyNamed(strategy)
  const given = {
    scriptArgs,
    logEvery,
    timesTrials: true,
    steps,
    ranks,
    localBatchNorm: spec.localBatchNorm,
    keepBest,
    earlyStop,
    keepPadding: spec.keepPadding,
    acceptDifferences: spec.acceptDifferences,
    skipModel: spec.skipModel,
    worker: spec.worker,
    drawnSeed: spec.drawnSeed,
    localGpus: spec.localGpus,
    newHyperparameters: spec.newHyperparameters,
    stage: script?.stage?.number,
    firstStep: script?.stage?.step
  }
  return { ...given, ownSeed: ownSeed === true, hasLocalSteps, sendsGradients, earlierFormat: script?.earlierFormat }
}

function planOf({ epochs, steps }: JobSpec, { batch, ...sizes }: NonNullable<EngineContext['plan']>, staging: Staging): JobPlan {
  return { epochs, steps, ...sizes, batch: batch && staging.batch(batch) }
}

/** Whether python/gradmesh_engine/model_file/optimizers.py implements the job's optimizer. */
function hasDeviceRule({ name, groups }: OptimizerSpec): boolean {
  return ['sgd', 'adam', 'adamw'].includes(name) && groups === undefined
}

/** @throws InvalidParametersError if the job configures another optimizer than the file's */
function checkOwnOptimizer({ optimizer }: JobSpec, file: string): void {
  const { name, clipNorm: _, ...settings } = optimizer
  const isDefault = name === 'sgd' && Object.entries(settings).every(([key, value]) => !value || (key === 'momentum' && value === 0.9))
  if (!isDefault) {
    throw new InvalidParametersError(
      isKerasFile(file)
        ? `the job takes the optimizer of ${file} and has one of its own; remove 'optimizer' from its field compiled`
        : `${file} defines optimizer(), so --optimizer and its settings, except --lr and --clip-norm, do not apply; remove them or the function`
    )
  }
}

/** Returns warnings about settings of the job that change how the file says to update the parameters. */
function updateWarnings(
  { optimizerName, scheduler, sumsLoss }: ModuleDescription,
  { strategy, schedule }: JobSpec,
  file: string
): string[] {
  const warnings: string[] = []
  if (strategyNamed(strategy).ownRules) {
    const own = isKerasFile(file) ? 'the optimizer' : 'optimizer()'
    const unused = scheduler === null ? `${own} of ${file} is` : `${own} and the scheduler of ${file} are`
    if (optimizerName !== null) warnings.push(`${strategy} has an update rule of its own, so ${unused} not used`)
    if (sumsLoss) warnings.push(`the loss is a sum over the batch, but ${strategy} updates with its mean; --lr may have to be higher`)
  } else if (scheduler !== null && schedule.policy !== 'fixed') {
    warnings.push(`--schedule ${schedule.policy} multiplies the rate of the scheduler in ${file}; remove one of them to use only the other`)
  }
  return warnings
}

function scriptUpdateWarnings(strategy: string): string[] {
  const { ownRules, updateRule = 'a rule of its own' } = strategyNamed(strategy)
  if (!ownRules) return []
  return [
    `${strategy} updates the model with ${updateRule}; it takes the script's gradients, learning rates and weight decay, ` +
      "but not the optimizer's own rule, so a rate that was chosen for Adam is probably too low"
  ]
}

function summaryOf(description: ModuleDescription, { strategy }: JobSpec, file: string): string[] {
  const { parameters, statistics, frozen, updated, optimizerName, scheduler } = description
  const values = parameters.reduce((sum, { size }) => sum + size, 0)
  const others = {
    frozen: frozen.length,
    'updated by the module': updated.length,
    'shared buffers': statistics.length - updated.length - 1
  }
  const rest = Object.entries(others).flatMap(([kind, count]) => (count > 0 ? [`${count} ${kind}`] : []))
  const details = rest.length > 0 ? ` (${rest.join(', ')})` : ''
  const lines = [`model: ${file} trains ${values.toLocaleString('en-US')} parameters in ${parameters.length} tensors${details}`]
  if (optimizerName !== null && !strategyNamed(strategy).ownRules) {
    lines.push(`optimizer: ${optimizerName}, from ${isKerasFile(file) ? 'compile()' : 'optimizer()'} of ${file}`)
    if (scheduler !== null) lines.push(`scheduler: ${scheduler.name}, stepped after each ${scheduler.interval}`)
  }
  return [...lines, ...description.summary]
}
