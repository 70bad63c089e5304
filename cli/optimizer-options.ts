import type { Option } from 'commander'
import {
  defaultOptimizer,
  type OptimizerSpec,
  optimizerNames,
  parseOptimizer,
  parseSchedule,
  type Schedule,
  schedulePolicies,
  scheduleSettings,
  settingsOf
} from '../actors/training/service-types.ts'
import { InvalidParametersError } from '../common/index.ts'
import { flag } from './options.ts'
import { integer, number, oneOf, type Parser } from './parse.ts'

/** The flags of `mesh train` that configure the optimizer and the learning rate schedule. */
export interface UpdateFlags {
  optimizer?: OptimizerSpec['name']
  momentum?: number
  nesterov?: boolean
  optimizerForm?: 'caffe' | 'pytorch'
  beta1?: number
  beta2?: number
  rho?: number
  epsilon?: number
  trust?: number
  weightDecay?: number
  l1?: number
  clipNorm?: number
  schedule?: Schedule['policy']
  gamma?: number
  stepSize?: number
  stepValues?: number[]
  power?: number
  maxSteps?: number
  minRate?: number
  warmUp?: number
  warmUpFrom?: number
}

/** Pairs of a flag and the setting that it controls. */
const optimizerFlags: [keyof UpdateFlags, string][] = [
  ...(['momentum', 'nesterov', 'beta1', 'beta2', 'rho', 'epsilon', 'trust', 'weightDecay', 'l1', 'clipNorm'] as const).map(
    (name): [keyof UpdateFlags, string] => [name, name]
  ),
  ['optimizerForm', 'form']
]
const scheduleFlags: [keyof UpdateFlags, string][] = [
  ...(['gamma', 'stepSize', 'stepValues', 'power', 'maxSteps'] as const).map((name): [keyof UpdateFlags, string] => [name, name]),
  ['minRate', 'min']
]

const scheduleDefaults: Partial<Record<Schedule['policy'], object>> = {
  step: { gamma: 0.1 },
  multistep: { gamma: 0.1 },
  poly: { power: 1 }
}

export function updateOptions(): Option[] {
  const fraction = number({ from: 0, below: 1 })
  const positive = number({ above: 0, to: 1e6 })
  return [
    flag('--optimizer <name>', `the optimizer: ${optimizerNames.join(', ')} (default: sgd; docs/optimizers.md)`, oneOf(...optimizerNames)),
    flag('--momentum <m>', 'momentum for sgd and lars (default: 0.9) and for rmsprop (default: 0)', fraction),
    flag('--nesterov', 'use Nesterov momentum with sgd or lars', () => true),
    flag(
      '--optimizer-form <form>',
      'the update formula for sgd, adam and adamw: caffe or pytorch (default: pytorch)',
      oneOf('caffe', 'pytorch')
    ),
    flag('--beta1 <b>', 'decay rate of the first moment for adam, adamw and lamb (default: 0.9)', fraction),
    flag('--beta2 <b>', 'decay rate of the second moment for adam, adamw and lamb (default: 0.999)', fraction),
    flag('--rho <r>', 'decay rate of the squared gradients for rmsprop (default: 0.99) and adadelta (default: 0.9)', fraction),
    flag('--epsilon <e>', 'term added to the denominator for numerical stability (default: depends on the optimizer)', fraction),
    flag('--trust <c>', 'trust coefficient for lars (default: 0.001)', positive),
    flag('--weight-decay <d>', 'weight decay (default: 0, or 0.01 for adamw)', number({ from: 0, to: 1e6 })),
    flag('--l1 <d>', 'L1 regularization (default: 0)', number({ from: 0, to: 1e6 })),
    flag('--clip-norm <n>', 'clip the global gradient norm to this value (default: no clipping)', positive),
    flag('--schedule <policy>', `the learning rate schedule: ${schedulePolicies.join(', ')} (default: fixed)`, oneOf(...schedulePolicies)),
    flag(
      '--gamma <factor>',
      'decay factor for step and multistep (default: 0.1), and for exp, inv and sigmoid',
      number({ above: -1e6, to: 1e6 })
    ),
    flag('--step-size <n>', 'number of steps between decays for step, or the midpoint for sigmoid', integer(1)),
    flag('--step-values <n,…>', 'the steps at which multistep decays the learning rate', steps),
    flag('--power <p>', 'exponent for poly (default: 1) and inv', number({ from: 0, to: 1e6 })),
    flag('--max-steps <n>', 'the step at which poly and cosine reach their final learning rate', integer(1)),
    flag('--min-rate <fraction>', 'final learning rate for cosine, as a fraction of --lr (default: 0)', number({ from: 0, to: 1 })),
    flag('--warm-up <steps>', 'number of steps of linear learning rate warm-up, with any schedule', integer(1)),
    flag('--warm-up-from <fraction>', 'the fraction of the learning rate at which warm-up starts (default: 0)', number({ from: 0, to: 1 }))
  ]
}

const steps: Parser<number[]> = (name, text) => text.split(',').map(part => integer(0)(name, part))

/** @throws InvalidParametersError naming a flag that does not belong to the optimizer */
export function optimizerOf(flags: UpdateFlags, earlier: OptimizerSpec | undefined): OptimizerSpec {
  const name = flags.optimizer ?? earlier?.name ?? 'sgd'
  const base = earlier?.name === name ? earlier : { ...defaultOptimizer(name), ...inheritedSettings(earlier, name) }
  return parseOptimizer({ ...base, ...chosen(flags, optimizerFlags, settingsOf(name), `--optimizer ${name}`) })
}

/** Returns the settings of `earlier` that still apply after switching to the optimizer `name`. */
function inheritedSettings(earlier: OptimizerSpec | undefined, name: OptimizerSpec['name']): Partial<OptimizerSpec> {
  if (earlier === undefined) return {}
  // AdamW and LAMB use decoupled weight decay, whose value is not interchangeable with that of other optimizers.
  const decoupled = [earlier.name, name].some(one => one === 'adamw' || one === 'lamb')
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
  const spec: Record<string, unknown> = { ...base, ...chosen(flags, scheduleFlags, all, `--schedule ${policy}`) }
  const missing = needed.filter(setting => spec[setting] === undefined).map(setting => dashed(flagOf(scheduleFlags, setting)))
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

function chosen(flags: UpdateFlags, table: [keyof UpdateFlags, string][], settings: string[], owner: string): Record<string, unknown> {
  const result: Record<string, unknown> = {}
  for (const [name, setting] of table) {
    if (flags[name] === undefined) continue
    if (!settings.includes(setting)) {
      // Settings without a flag, such as `groups`, cannot be given on the command line and are not listed.
      const takes = table
        .filter(([, s]) => settings.includes(s))
        .map(([flag]) => dashed(flag))
        .join(', ')
      throw new InvalidParametersError(`${dashed(name)} does not apply to ${owner}, which takes ${takes === '' ? 'no options' : takes}`)
    }
    result[setting] = flags[name]
  }
  return result
}

function flagOf(table: [keyof UpdateFlags, string][], setting: string): string {
  return table.find(([, name]) => name === setting)![0]
}

function dashed(name: string): string {
  return `--${name.replace(/[A-Z]/g, letter => `-${letter.toLowerCase()}`)}`
}
