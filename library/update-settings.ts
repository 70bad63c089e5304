import { InvalidParametersError } from '../common/index.ts'
import { dashed, type OptionValues, optionsFor, valuesFor } from '../common/options/index.ts'
import { pluginName } from '../training/names/plugins.ts'
import {
  defaultOptimizer,
  isPlugin,
  jobOptions,
  type OptimizerSpec,
  parseOptimizer,
  parseSchedule,
  type Schedule,
  scheduleSettings,
  settingsOf
} from '../training/spec/index.ts'

type UpdateFlags = OptionValues<typeof jobOptions>

const scheduleDefaults: Partial<Record<Schedule['policy'], object>> = {
  step: { gamma: 0.1 },
  multistep: { gamma: 0.1 },
  poly: { power: 1 }
}

/** @throws InvalidParametersError naming a flag that does not belong to the optimizer */
export function optimizerOf(flags: UpdateFlags, earlier: OptimizerSpec | undefined): OptimizerSpec {
  const name = flags.optimizer ?? earlier?.name ?? 'sgd'
  const base = isSameAlgorithm(earlier?.name, name) ? earlier : { ...defaultOptimizer(name), ...inheritedSettings(earlier, name) }
  // Only a loaded plug-in can tell which settings it takes.
  const settings = isPlugin(name) ? optionsFor(jobOptions, 'optimizer').map(({ key }) => key) : settingsOf(name)
  return parseOptimizer({ ...base, ...flags.optimizerOption, ...chosen(flags, 'optimizer', settings, `--optimizer ${name}`), name })
}

/** Whether two names stand for the same strategy or optimizer. A plug-in is the same as its copy in a run folder. */
export function isSameAlgorithm(earlier: string | undefined, name: string): boolean {
  return earlier === name || (isPlugin(earlier) && isPlugin(name) && pluginName(earlier) === pluginName(name))
}

/** Returns the settings of `earlier` that still apply after switching to the optimizer `name`. */
function inheritedSettings(earlier: OptimizerSpec | undefined, name: OptimizerSpec['name']): Partial<OptimizerSpec> {
  if (earlier === undefined) return {}
  // AdamW, LAMB and Muon use decoupled weight decay, whose value is not interchangeable with that of other optimizers.
  const decoupled = [earlier.name, name].some(one => one === 'adamw' || one === 'lamb' || one === 'muon')
  const settings = ['l1', 'clipNorm', 'groups', ...(decoupled ? [] : ['weightDecay'])]
  return Object.fromEntries(Object.entries(earlier).filter(([setting]) => settings.includes(setting)))
}

/** @throws InvalidParametersError naming a flag that is missing or does not belong to the policy */
export function scheduleOf(flags: UpdateFlags, earlier: Schedule | undefined): Schedule {
  const policy = flags.schedule ?? earlier?.policy ?? 'fixed'
  const { warmUp: before, ...base } = {
    warmUp: earlier?.warmUp,
    ...(earlier?.policy === policy ? earlier : { policy, ...scheduleDefaults[policy] })
  }
  const { all, needed } = scheduleSettings(policy)
  const spec: Record<string, unknown> = { ...base, ...chosen(flags, 'schedule', all, `--schedule ${policy}`) }
  const missing = flagsOf('schedule', setting => needed.includes(setting) && spec[setting] === undefined)
  if (missing.length > 0) throw new InvalidParametersError(`--schedule ${policy} needs ${missing.join(' and ')}`)
  if (flags.warmUpFrom !== undefined && (flags.warmUp ?? before) === undefined) {
    throw new InvalidParametersError('--warm-up-from requires --warm-up')
  }
  if (flags.warmUp !== undefined || before !== undefined) {
    spec['warmUp'] = {
      ...before,
      ...(flags.warmUp === undefined ? {} : { steps: flags.warmUp }),
      ...(flags.warmUpFrom === undefined ? {} : { from: flags.warmUpFrom })
    }
  }
  return parseSchedule(spec)
}

/** Returns the settings that the flags give. @throws InvalidParametersError if one of them is not among the `settings` of `owner` */
function chosen(flags: UpdateFlags, to: 'optimizer' | 'schedule', settings: string[], owner: string): Record<string, unknown> {
  const given = valuesFor(jobOptions, to, flags)
  const [foreign] = flagsOf(to, setting => setting in given && !settings.includes(setting))
  if (foreign === undefined) return given
  const takes = flagsOf(to, setting => settings.includes(setting)).join(', ')
  throw new InvalidParametersError(`${foreign} does not apply to ${owner}, which takes ${takes || 'no options'}`)
}

function flagsOf(to: 'optimizer' | 'schedule', includes: (setting: string) => boolean): string[] {
  return optionsFor(jobOptions, to).flatMap(({ name, key }) => (includes(key) ? `--${dashed(name)}` : []))
}
