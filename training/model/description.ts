import { basename } from 'node:path'
import { InvalidParametersError } from '../../common/index.ts'
import { type Description, openDescription } from '../../models/index.ts'
import { createOptimizer, defaultOptimizer, type OptimizerSpec, parseOptimizer } from '../optimizers/index.ts'
import type { JobSpec } from '../spec/index.ts'
import { builtFor } from './inputs.ts'
import type { ModelSource, OpenedModel } from './source.ts'
import { trainable } from './trainable.ts'

/** The default of `--lr`. */
const DEFAULT_RATE = 0.01

type Updater = NonNullable<NonNullable<Description['training']>['updater']>

/** Returns the job settings in a model description. */
function jobOf({ seed, training = {} }: Description): Partial<JobSpec> {
  const { updater, schedule, loss, batch, epochs, strategy } = training
  const settings: Partial<JobSpec> = { seed, loss, batch, epochs, strategy, schedule, lr: updater?.lr, optimizer: optimizerOf(training) }
  return Object.fromEntries(Object.entries(settings).filter(([, value]) => value !== undefined))
}

function optimizerOf({ updater, updaters, l2, l1, clipNorm }: NonNullable<Description['training']>): OptimizerSpec | undefined {
  const decay = { ...(l2 === undefined ? {} : { weightDecay: l2 }), ...(l1 === undefined ? {} : { l1 }) }
  const spec = ({ type = 'sgd', lr: _, ...settings }: Updater) => ({ ...defaultOptimizer(type), ...settings, ...decay }) as OptimizerSpec
  const groups = updaters?.map(group => ({
    parameters: group.parameters,
    optimizer: spec(group.updater),
    // The schedule applies to the job's learning rate, so a group's rate is stored as a multiple of it.
    ...(group.updater.lr === undefined ? {} : { rate: group.updater.lr / (updater?.lr ?? DEFAULT_RATE) })
  }))
  const whole = { ...(clipNorm === undefined ? {} : { clipNorm }), ...(groups === undefined ? {} : { groups }) }
  if (updater === undefined && Object.keys({ ...decay, ...whole }).length === 0) return undefined
  return parseOptimizer({ ...spec(updater ?? { type: 'sgd' }), ...whole })
}

/** Checks that each pattern under `updaters` matches a parameter of the model. */
function checkUpdaters(training: Description['training'], opened: OpenedModel, file: string): void {
  const optimizer = training === undefined ? undefined : optimizerOf(training)
  if (optimizer === undefined) return
  try {
    createOptimizer(optimizer, opened.training.layout)
  } catch (error) {
    if (error instanceof InvalidParametersError) throw new InvalidParametersError(`${file}: updaters: ${error.message}`)
    throw error
  }
}

function source(ending: string): ModelSource {
  return {
    ending,
    async collect(path, name, options) {
      const { text } = await openDescription(path, options)
      return [{ name, content: new TextEncoder().encode(text) }]
    },
    settings: async path => jobOf(await openDescription(path)),
    async open(path, context, options) {
      const { build, training } = await openDescription(path, options)
      const opened = trainable(build(builtFor(context.data)), context, basename(path))
      checkUpdaters(training, opened, basename(path))
      return opened
    }
  }
}

/** One source for each file extension of a model description. */
export const descriptionSources: readonly ModelSource[] = ['.yaml', '.yml', '.json'].map(source)
