/** The engine that trains a `torch.nn.Module` in a Python process. See docs/pytorch.md. */
import { createHash } from 'node:crypto'
import { basename, join } from 'node:path'
import { InvalidParametersError } from '../../../../common/index.ts'
import { parseLoss } from '../../../../models/index.ts'
import type { OptimizerSpec } from '../../optimizers/index.ts'
import type { JobSpec } from '../../service-types.ts'
import { strategyNamed } from '../../strategies/index.ts'
import type { EngineContext, EngineDefinition } from '../engine.ts'
import { type ModuleDescription, PytorchEngine } from './engine.ts'
import { deviceOf, launch } from './launch.ts'
import { codeFileName, isOwnData, PYTORCH_ENGINE, WEIGHTS_FILE } from './names.ts'
import { checkSignature, writeSignature } from './signature.ts'
import { packSource, read } from './source.ts'

/** @param python - the interpreter that the node was started with */
export function pytorchEngine(python: string): EngineDefinition {
  return {
    name: PYTORCH_ENGINE,
    async collect({ model, weights, loss }) {
      if (loss !== undefined) parseLoss(loss)
      const code = { name: codeFileName(model), content: await packSource(model) }
      return weights === undefined ? [code] : [code, { name: WEIGHTS_FILE, content: await read(weights) }]
    },
    open: context => open(python, context)
  }
}

async function open(interpreter: string, context: EngineContext): Promise<PytorchEngine> {
  const { data, folder, mode, provider, threads, volatile = false, buckets = 1, log, signal } = context
  // Nodes pass the whole specification, of which the interface promises only the part that simulations have too.
  const spec = context.spec as JobSpec
  const { seed, lr, optimizer, loss, freeze, ignoreLabel, labelSmoothing, syncBatchNorm, deterministic, weights } = spec
  const ownData = isOwnData(spec.data)
  const code = join(folder, codeFileName(spec.model))
  const { python, description, file } = await launch<ModuleDescription>(
    { python: interpreter, code, provider, threads, deterministic, log, signal },
    {
      ...{ mode, seed, lr, optimizer, loss, freeze, ignoreLabel, labelSmoothing, syncBatchNorm, ownData, volatile, buckets },
      // Some operators have no 16-bit kernel for the CPU of the node that checks the job.
      precision: mode === 'check' ? undefined : spec.precision,
      weights: weights === undefined ? undefined : { path: join(folder, WEIGHTS_FILE), label: basename(weights), strict: false },
      deviceRule: hasDeviceRule(optimizer),
      inputs: ownData ? [] : data.inputs.map(input => input.name),
      // The built-in text datasets store their tokens as floats.
      mayBeTokens: data.shape.length === 1 && data.positions === data.shape[0] && !data.targets
    }
  )
  try {
    const { parameters, statistics, optimizerSize, frozenSum, resident } = description
    const layout = createHash('sha256').update(JSON.stringify([parameters, statistics, optimizerSize]))
    const signature = { layout: layout.digest('hex'), frozenSum: Number(frozenSum), data: description.data }
    await (mode === 'check' ? writeSignature(folder, signature) : checkSignature(folder, file, signature))
    if (optimizerSize !== null) description.notes.push(...checkOwnOptimizer(spec, file))
    if (deviceOf(provider) !== undefined && !volatile && !resident) {
      log?.('warn', [
        'only sgd, adam and adamw without groups run on the device, so each step copies all parameters; define optimizer() to avoid that'
      ])
    }
    const summary = [summaryOf(description, file)]
    if (description.optimizerName !== null && !strategyNamed(spec.strategy).ownRules)
      summary.push(`optimizer: ${description.optimizerName}, from optimizer() of ${file}`)
    return new PytorchEngine(python, description, { ...context, spec }, summary)
  } catch (error) {
    await python.close()
    throw error
  }
}

/** Whether python/gradmesh_engine/optimizers.py implements the job's optimizer. */
function hasDeviceRule({ name, groups }: OptimizerSpec): boolean {
  return ['sgd', 'adam', 'adamw'].includes(name) && groups === undefined
}

/** Returns notes on the file's optimizer. @throws InvalidParametersError if the job configures another one */
function checkOwnOptimizer({ optimizer, strategy }: JobSpec, file: string): string[] {
  const { name, clipNorm: _, ...settings } = optimizer
  const isDefault = name === 'sgd' && Object.entries(settings).every(([key, value]) => !value || (key === 'momentum' && value === 0.9))
  if (!isDefault) {
    throw new InvalidParametersError(
      `${file} defines optimizer(), so --optimizer and its settings, except --lr and --clip-norm, do not apply; remove them or the function`
    )
  }
  return strategyNamed(strategy).ownRules ? [`${strategy} has an update rule of its own, so optimizer() of ${file} is not used`] : []
}

function summaryOf({ parameters, statistics, frozen }: ModuleDescription, file: string): string {
  const values = parameters.reduce((sum, { size }) => sum + size, 0)
  const rest = [
    ...(frozen.length > 0 ? [`${frozen.length} frozen`] : []),
    ...(statistics.length > 0 ? [`${statistics.length} shared buffers`] : [])
  ]
  return `model: ${file} trains ${values.toLocaleString('en-US')} parameters in ${parameters.length} tensors${rest.length > 0 ? ` (${rest.join(', ')})` : ''}`
}
