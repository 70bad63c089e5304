import { boolean, group, integer, NOT_SCRIPTS, number, oneOf, settings, string, valueType } from '../../../common/options/index.ts'
import { isPlugin } from '../../names/plugins.ts'
import { schedulePolicies } from '../../optimizers/schedules.ts'
import { type OptimizerSpec, optimizerNames } from '../../optimizers/settings.ts'

const fraction = number({ from: 0, below: 1 })
const share = number({ from: 0, to: 1 })
const positive = number({ above: 0, to: 1e6 })
const nonNegative = number({ from: 0, to: 1e6 })
const optimizerName = valueType<OptimizerSpec['name']>(
  (flag, text) => (isPlugin(text) ? text : oneOf(...optimizerNames)(flag, text)),
  z => string().schema(z).pipe(z.custom())
)
const stepList = valueType<number[]>(
  (flag, text) => text.split(',').map(part => integer(0)(flag, part)),
  z => z.array(integer(0).schema(z))
)

export const optimizerOptions = group('Optimizer', {
  optimizer: {
    type: optimizerName,
    value: '<name|file>',
    defaultHelp: 'sgd',
    common: true,
    appliesTo: NOT_SCRIPTS,
    help: `the optimizer: ${optimizerNames.join(', ')} or a plug-in (docs/train/optimizers.md)`
  },
  optimizerOption: {
    type: settings,
    value: '<key=value>',
    appliesTo: NOT_SCRIPTS,
    help: 'give an optimizer setting that has no flag of its own; may be repeated'
  },
  momentum: {
    type: fraction,
    value: '<m>',
    defaultHelp: '0.9, or 0.95 for muon and 0 for rmsprop',
    to: 'optimizer',
    appliesTo: NOT_SCRIPTS,
    help: 'momentum for sgd, lars, muon and rmsprop'
  },
  nesterov: { type: boolean, to: 'optimizer', appliesTo: NOT_SCRIPTS, help: 'use Nesterov momentum with sgd or lars' },
  beta1: {
    type: fraction,
    value: '<b>',
    defaultHelp: '0.9',
    to: 'optimizer',
    appliesTo: NOT_SCRIPTS,
    help: 'decay rate of the first moment for adam, adamw, lamb and muon'
  },
  beta2: {
    type: fraction,
    value: '<b>',
    defaultHelp: '0.999',
    to: 'optimizer',
    appliesTo: NOT_SCRIPTS,
    help: 'decay rate of the second moment for adam, adamw, lamb and muon'
  },
  rho: {
    type: fraction,
    value: '<r>',
    defaultHelp: '0.99 for rmsprop and 0.9 for adadelta',
    to: 'optimizer',
    appliesTo: NOT_SCRIPTS,
    help: 'decay rate of the squared gradients'
  },
  epsilon: {
    type: fraction,
    value: '<e>',
    defaultHelp: '1e-8, or 1e-10 for adagrad, 1e-6 for adadelta and lamb, and 0 for lars',
    to: 'optimizer',
    appliesTo: NOT_SCRIPTS,
    help: 'term added to the denominator for numerical stability'
  },
  trust: {
    type: positive,
    value: '<c>',
    defaultHelp: '0.001',
    to: 'optimizer',
    appliesTo: NOT_SCRIPTS,
    help: 'trust coefficient for lars'
  },
  weightDecay: {
    type: nonNegative,
    value: '<d>',
    defaultHelp: '0, or 0.01 for adamw and 0.1 for muon',
    to: 'optimizer',
    appliesTo: NOT_SCRIPTS,
    help: 'weight decay'
  },
  l1: { type: nonNegative, value: '<d>', defaultHelp: '0', to: 'optimizer', appliesTo: NOT_SCRIPTS, help: 'L1 regularization' },
  clipNorm: {
    type: positive,
    value: '<n>',
    defaultHelp: 'no clipping',
    to: 'optimizer',
    appliesTo: NOT_SCRIPTS,
    help: 'clip the global gradient norm to this value'
  },
  optimizerForm: {
    type: oneOf('caffe', 'pytorch'),
    value: '<form>',
    defaultHelp: 'pytorch',
    to: 'optimizer',
    storedAs: 'form',
    appliesTo: NOT_SCRIPTS,
    help: 'the update formula for sgd, adam and adamw: caffe or pytorch'
  }
})

export const scheduleOptions = group('Learning rate', {
  lr: {
    type: number({ above: 0 }),
    value: '<rate>',
    default: 0.01,
    to: 'spec',
    common: true,
    appliesTo: NOT_SCRIPTS,
    help: 'learning rate'
  },
  scaleLr: {
    type: boolean,
    default: false,
    to: 'spec',
    appliesTo: NOT_SCRIPTS,
    help: 'scale the learning rate with the number of trainers (synchronous strategies only)'
  },
  schedule: {
    type: oneOf(...schedulePolicies),
    value: '<policy>',
    defaultHelp: 'fixed',
    appliesTo: NOT_SCRIPTS,
    help: `the learning rate schedule: ${schedulePolicies.join(', ')}`
  },
  gamma: {
    type: number({ above: -1e6, to: 1e6 }),
    value: '<factor>',
    defaultHelp: '0.1 for step and multistep',
    to: 'schedule',
    appliesTo: NOT_SCRIPTS,
    help: 'decay factor for step, multistep, exp, inv and sigmoid'
  },
  stepSize: {
    type: integer(1),
    value: '<n>',
    to: 'schedule',
    appliesTo: NOT_SCRIPTS,
    help: 'number of steps between decays for step, or the midpoint for sigmoid'
  },
  stepValues: {
    type: stepList,
    value: '<n,…>',
    to: 'schedule',
    appliesTo: NOT_SCRIPTS,
    help: 'the comma-separated steps at which multistep decays the learning rate'
  },
  power: {
    type: nonNegative,
    value: '<p>',
    defaultHelp: '1 for poly',
    to: 'schedule',
    appliesTo: NOT_SCRIPTS,
    help: 'exponent for poly and inv'
  },
  maxSteps: {
    type: integer(1),
    value: '<n>',
    to: 'schedule',
    appliesTo: NOT_SCRIPTS,
    help: 'the step at which poly and cosine reach their final learning rate'
  },
  minRate: {
    type: share,
    value: '<fraction>',
    defaultHelp: '0',
    to: 'schedule',
    storedAs: 'min',
    appliesTo: NOT_SCRIPTS,
    help: 'final learning rate for cosine, as a fraction of --lr'
  },
  warmUp: {
    type: integer(1),
    value: '<steps>',
    appliesTo: NOT_SCRIPTS,
    help: 'number of steps of linear learning rate warm-up, with any schedule'
  },
  warmUpFrom: {
    type: share,
    value: '<fraction>',
    defaultHelp: '0',
    appliesTo: NOT_SCRIPTS,
    help: 'the fraction of the learning rate at which warm-up starts'
  }
})
