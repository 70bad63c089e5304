import { InvalidParametersError } from '../../common/index.ts'
import { isPlugin, type PluginPath } from '../names/plugins.ts'

/** Settings that every optimizer accepts. */
export interface Decay {
  /** L2 weight decay, scaled by decay_mult. It is added to the gradient, except in `adamw`, `lamb` and `muon`. @default 0 */
  weightDecay?: number
  /** L1 regularization. It is multiplied by decay_mult and the sign of the parameter, and added to the gradient. @default 0 */
  l1?: number
  /** The maximum global L2 norm of the mean gradient. Clipping happens before weight decay. @default none */
  clipNorm?: number
  /** Parameter groups with their own optimizers. The first matching group applies. @default none */
  groups?: OptimizerGroup[]
}

/** A parameter group with its own optimizer. */
export interface OptimizerGroup {
  /** A pattern for the parameter names, in which * matches any characters and ? matches one. */
  parameters: string
  /** A multiplier for the job's learning rate. @default 1 */
  rate?: number
  /** The group's optimizer. It cannot have `clipNorm` or `groups`, which apply to the whole job. */
  optimizer: OptimizerSpec
}

/** SGD with momentum. */
export interface SgdSpec extends Decay {
  name: 'sgd'
  /**
   * With `caffe`, the momentum buffer includes the learning rate, so a change of the rate takes effect gradually. With `pytorch`, it does
   * not. With a constant rate and without Nesterov momentum, both give the same weights up to rounding. @default 'pytorch'
   */
  form?: Form
  /** In [0, 1). @default 0 */
  momentum?: number
  nesterov?: boolean
}

/** AdaGrad. */
export interface AdagradSpec extends Decay {
  name: 'adagrad'
  /** @default 1e-10 */
  epsilon?: number
}

/** AdaDelta. */
export interface AdadeltaSpec extends Decay {
  name: 'adadelta'
  /** The decay factor of the running averages. @default 0.9 */
  rho?: number
  /** @default 1e-6 */
  epsilon?: number
}

/** RMSProp. */
export interface RmspropSpec extends Decay {
  name: 'rmsprop'
  /** The decay factor of the running average. @default 0.99 */
  rho?: number
  /** @default 1e-8 */
  epsilon?: number
  /** In [0, 1). @default 0 */
  momentum?: number
}

/** Adam, or AdamW with decoupled weight decay. */
export interface AdamSpec extends Decay {
  name: 'adam' | 'adamw'
  /** @default 0.9 */
  beta1?: number
  /** @default 0.999 */
  beta2?: number
  /** @default 1e-8 */
  epsilon?: number
  /** Whether ε is added to √v after bias correction (`pytorch`) or before it (`caffe`). @default 'pytorch' */
  form?: Form
}

/** LARS: SGD with layer-wise adaptive learning rates. */
export interface LarsSpec extends Decay {
  name: 'lars'
  /** The trust coefficient η. @default 0.001 */
  trust?: number
  /** In [0, 1). @default 0.9 */
  momentum?: number
  nesterov?: boolean
  /** @default 0 */
  epsilon?: number
}

/** LAMB: AdamW with layer-wise adaptive learning rates. */
export interface LambSpec extends Decay {
  name: 'lamb'
  /** @default 0.9 */
  beta1?: number
  /** @default 0.999 */
  beta2?: number
  /** @default 1e-6 */
  epsilon?: number
}

/** Muon for the parameters with at least two dimensions, and AdamW for the others. */
export interface MuonSpec extends Decay {
  name: 'muon'
  /** In [0, 1). @default 0.95 */
  momentum?: number
  /** @default true */
  nesterov?: boolean
  /** The number of Newton–Schulz iterations. @default 5 */
  iterations?: number
  /** Whether a matrix's update has about the size of AdamW's, or the size that it has in the original Muon. @default 'adamw' */
  scaling?: 'adamw' | 'original'
  /** For AdamW. @default 0.9 */
  beta1?: number
  /** For AdamW. @default 0.999 */
  beta2?: number
  /** For AdamW. @default 1e-8 */
  epsilon?: number
}

/** An optimizer from a module. It takes `clipNorm`, `groups` and the settings that the module declares. */
export interface PluginOptimizerSpec extends Decay {
  name: PluginPath
  [setting: string]: unknown
}

/** The optimizer of a job specification. */
export type OptimizerSpec =
  SgdSpec | AdagradSpec | AdadeltaSpec | RmspropSpec | AdamSpec | LarsSpec | LambSpec | MuonSpec | PluginOptimizerSpec

/** The name of a built-in optimizer. */
export type OptimizerName = Exclude<OptimizerSpec['name'], PluginPath>

/** The framework whose formula is used, for optimizers on which Caffe and PyTorch differ. */
export type Form = 'caffe' | 'pytorch'

export const forms: readonly Form[] = ['caffe', 'pytorch']

/** A bound on the size of a specification, well above what real models need. */
const MAX_GROUPS = 1000

type Rule = [check: (value: unknown) => boolean, expected: string]

const inRange = (from: number, below: number) => (x: unknown) => typeof x === 'number' && x >= from && x < below
const fraction: Rule = [inRange(0, 1), 'at least 0 and below 1']
const epsilon = fraction
const nonNegative: Rule = [inRange(0, Infinity), 'a number of at least 0']
const positive: Rule = [x => typeof x === 'number' && x > 0 && x < Infinity, 'a number above 0']
const flag: Rule = [x => typeof x === 'boolean', 'true or false']
const form: Rule = [x => forms.includes(x as Form), forms.join(' or ')]
const iterations: Rule = [x => Number.isInteger(x) && inRange(1, 100)(x), 'an integer from 1 to 99']
const scaling: Rule = [x => x === 'adamw' || x === 'original', 'adamw or original']
const groupList: Rule = [x => Array.isArray(x) && x.length <= MAX_GROUPS, `a list of at most ${MAX_GROUPS} groups`]

const decay = { weightDecay: nonNegative, l1: nonNegative, clipNorm: positive, groups: groupList }

/** A plug-in's own settings are checked against its defaults once it is loaded. */
const pluginSetting: Rule = [
  x => Number.isFinite(x) || typeof x === 'boolean' || (typeof x === 'string' && x.length <= 256),
  'a number, a boolean or a string of at most 256 characters'
]

/** The settings that each optimizer accepts. */
const settings: Record<OptimizerName, Record<string, Rule>> = {
  sgd: { form, momentum: fraction, nesterov: flag, ...decay },
  adagrad: { epsilon, ...decay },
  adadelta: { rho: fraction, epsilon, ...decay },
  rmsprop: { rho: fraction, epsilon, momentum: fraction, ...decay },
  adam: { beta1: fraction, beta2: fraction, epsilon, form, ...decay },
  adamw: { beta1: fraction, beta2: fraction, epsilon, form, ...decay },
  lars: { trust: positive, momentum: fraction, nesterov: flag, epsilon, ...decay },
  lamb: { beta1: fraction, beta2: fraction, epsilon, ...decay },
  muon: { momentum: fraction, nesterov: flag, iterations, scaling, beta1: fraction, beta2: fraction, epsilon, ...decay }
}

/** The names of all optimizers. */
export const optimizerNames = Object.keys(settings) as OptimizerName[]

/** Returns the default specification for a user who gives only the optimizer's name. */
export function defaultOptimizer(name: OptimizerSpec['name']): OptimizerSpec {
  if (name === 'sgd') return { name, momentum: 0.9 }
  if (name === 'muon') return { name, weightDecay: 0.1 }
  return name === 'adamw' ? { name, weightDecay: 0.01 } : ({ name } as OptimizerSpec)
}

/** Returns the names of the settings that an optimizer accepts. */
export function settingsOf(name: OptimizerName): string[] {
  return Object.keys(settings[name])
}

/**
 * Validates an optimizer specification and returns it.
 *
 * @throws InvalidParametersError for an unknown optimizer, an unknown setting or an invalid value
 */
export function parseOptimizer(spec: unknown): OptimizerSpec {
  const given = (typeof spec === 'object' && spec !== null ? spec : {}) as Record<string, unknown>
  const { name } = given
  if (typeof name !== 'string' || !(Object.hasOwn(settings, name) || isPlugin(name))) {
    throw new InvalidParametersError(
      `unknown optimizer '${String(name).slice(0, 100)}'; choose one of ${optimizerNames.join(', ')}, or give the path of a .ts or .js file`
    )
  }
  const known: Record<string, Rule> = isPlugin(name) ? decay : settings[name as OptimizerName]
  for (const [key, value] of Object.entries(given)) {
    if (key === 'name' || value === undefined) continue
    const rule = Object.hasOwn(known, key) ? known[key] : isPlugin(name) ? pluginSetting : undefined
    if (rule === undefined) {
      throw new InvalidParametersError(
        `optimizer '${name}' has no setting '${key.slice(0, 100)}'; it takes ${Object.keys(known).join(', ')}`
      )
    }
    if (!rule[0](value)) {
      throw new InvalidParametersError(`'${key}' of optimizer '${name}' must be ${rule[1]}, not ${String(value).slice(0, 100)}`)
    }
  }
  // Only sgd has no momentum by default.
  if (given['nesterov'] === true && (given['momentum'] === 0 || (name === 'sgd' && given['momentum'] === undefined))) {
    throw new InvalidParametersError(`nesterov of optimizer '${name}' needs a momentum above 0`)
  }
  for (const group of (given['groups'] ?? []) as unknown[]) checkGroup(group)
  return spec as OptimizerSpec
}

function checkGroup(group: unknown): void {
  const { parameters, rate = 1, optimizer, ...more } = (typeof group === 'object' && group !== null ? group : {}) as Record<string, unknown>
  const unknown = Object.keys(more)[0]
  if (unknown !== undefined) {
    throw new InvalidParametersError(`a group has no '${unknown.slice(0, 100)}' setting; it takes parameters, rate and optimizer`)
  }
  if (typeof parameters !== 'string' || parameters === '' || parameters.length > 200) {
    throw new InvalidParametersError(`'parameters' of a group must be a pattern of at most 200 characters`)
  }
  if (!positive[0](rate))
    throw new InvalidParametersError(`'rate' of the group '${parameters}' must be ${positive[1]}, not ${String(rate).slice(0, 100)}`)
  const { name, clipNorm, groups } = parseOptimizer(optimizer)
  if (isPlugin(name)) throw new InvalidParametersError(`the group '${parameters}' needs a built-in optimizer, not the plug-in ${name}`)
  if (clipNorm !== undefined || groups !== undefined) {
    throw new InvalidParametersError(`'clipNorm' and 'groups' apply to all parameters; remove them from the group '${parameters}'`)
  }
}
