import type { Message } from './message.ts'
import type { CaffeNet } from './net.ts'
import { messageType } from './schema.ts'
import { parseText } from './text.ts'
import { upgradeNet } from './upgrade.ts'

/** A net that a solver refers to, either by file name or inline. */
export type NetReference = { file: string; at: string } | { net: CaffeNet }

/** The solver type and its hyperparameters, with Caffe's names. */
export type SolverUpdate =
  | { type: 'SGD' | 'Nesterov'; momentum: number }
  | { type: 'AdaGrad'; delta: number }
  | { type: 'RMSProp'; decay: number; delta: number }
  | { type: 'AdaDelta'; momentum: number; delta: number }
  | { type: 'Adam'; momentum: number; momentum2: number; delta: number }

/** Caffe's learning rate policies and their parameters. */
export type SolverPolicy =
  | { policy: 'fixed' }
  | { policy: 'step'; gamma: number; stepSize: number }
  | { policy: 'multistep'; gamma: number; stepValues: number[] }
  | { policy: 'exp'; gamma: number }
  | { policy: 'inv'; gamma: number; power: number }
  | { policy: 'poly'; power: number; maxSteps: number }
  | { policy: 'sigmoid'; gamma: number; stepSize: number }

/** A validated solver. Counts and intervals are in iterations. */
export interface CaffeSolver {
  train: NetReference
  /** The test net, if it differs from the training net. */
  test?: NetReference
  /** Net states that override the nets' own. */
  trainState?: Message
  testState?: Message
  update: SolverUpdate
  policy: SolverPolicy
  baseRate: number
  weightDecay: number
  regularization: 'L1' | 'L2'
  /** The maximum norm of an iteration's gradient, which is the sum over `iterSize` batches. If absent, gradients are not clipped. */
  clip?: number
  maxIter: number
  iterSize: number
  /** The number of batches per test. If absent, no tests are run. */
  testIter?: number
  /** The number of iterations between tests. If absent, tests run only at the beginning and the end. */
  testInterval?: number
  /** Whether to test before the first iteration. */
  testFirst: boolean
  /** The number of iterations between progress reports. If absent, there are none. */
  display?: number
  snapshot?: number
  snapshotPrefix?: string
  seed?: number
  /** The files with the initial weights. */
  weights: string[]
  /** One line for each setting in the file that has no effect in gradmesh. */
  notes: string[]
}

const legacyTypes: Record<string, string> = {
  SGD: 'SGD',
  NESTEROV: 'Nesterov',
  ADAGRAD: 'AdaGrad',
  RMSPROP: 'RMSProp',
  ADADELTA: 'AdaDelta',
  ADAM: 'Adam'
}

/** Whether a text is a solver rather than a net. The first field that only one of the two has decides. */
export function isSolver(text: string): boolean {
  const [solver, net] = [messageType('SolverParameter').fields, messageType('NetParameter').fields]
  for (const [, name] of text.matchAll(/^[ \t]*([a-z_0-9]+)[ \t]*[:{<]/gm)) {
    if (solver.has(name) !== net.has(name)) return solver.has(name)
  }
  return false
}

/**
 * Parses and validates a solver.
 *
 * @param file - the name of the text in error messages
 * @throws MalformedError with the file name and position
 */
export function parseSolver(text: string, file: string): CaffeSolver {
  const s = parseText(text, 'SolverParameter', file)
  const maxIter = positive(s, 'max_iter') ?? s.fail("'max_iter' is missing; set it to the number of iterations to train")
  const baseRate = aboveZero(s, 'base_lr')
  const clip = s.number('clip_gradients') < 0 ? undefined : aboveZero(s, 'clip_gradients')
  const regularization = s.string('regularization_type')
  if (regularization !== 'L1' && regularization !== 'L2')
    s.fail(`'regularization_type' must be L1 or L2, not '${regularization}'`, 'regularization_type')
  const solver: CaffeSolver = {
    ...nets(s),
    update: update(s),
    policy: policy(s, maxIter),
    baseRate,
    weightDecay: nonNegative(s, 'weight_decay'),
    regularization: regularization as 'L1' | 'L2',
    maxIter,
    iterSize: positive(s, 'iter_size') ?? 1,
    testFirst: s.bool('test_initialization'),
    weights: s.strings('weights').flatMap(list => list.split(',').map(name => name.trim())),
    notes: notes(s)
  }
  if (clip !== undefined) solver.clip = clip
  const testIter = s.numbers('test_iter').at(-1)
  // If both `test_iter` and `test_interval` are 0, testing is disabled.
  if (testIter !== undefined && (testIter !== 0 || s.number('test_interval') !== 0)) {
    if (testIter < 1) s.fail("'test_iter' must be 1 or more", 'test_iter')
    solver.testIter = testIter
  }
  const counts = { testInterval: 'test_interval', display: 'display', snapshot: 'snapshot' } as const
  for (const [key, field] of Object.entries(counts)) {
    const value = nonNegative(s, field)
    if (value > 0) solver[key as keyof typeof counts] = value
  }
  if (solver.testInterval !== undefined && testIter === undefined)
    s.fail("'test_interval' needs 'test_iter', the number of batches per test", 'test_interval')
  if (s.has('snapshot_prefix')) solver.snapshotPrefix = s.string('snapshot_prefix')
  if (s.number('random_seed') >= 0) solver.seed = s.number('random_seed')
  return solver
}

function positive(s: Message, field: string): number | undefined {
  if (!s.has(field)) return undefined
  const value = s.number(field)
  return value >= 1 ? value : s.fail(`'${field}' must be 1 or more, not ${value}`, field)
}

function checked(s: Message, field: string, fits: (value: number) => boolean, must: string): number {
  const value = s.number(field)
  return Number.isFinite(value) && fits(value) ? value : s.fail(`'${field}' must be ${must}, not ${value}`, field)
}

const aboveZero = (s: Message, field: string) => checked(s, field, x => x > 0, 'above 0')
const nonNegative = (s: Message, field: string) => checked(s, field, x => x >= 0, 'at least 0')
const finite = (s: Message, field: string) => checked(s, field, () => true, 'finite')
const fraction = (s: Message, field: string) => checked(s, field, x => x >= 0 && x < 1, 'at least 0 and below 1')

function nets(s: Message): Pick<CaffeSolver, 'train' | 'test' | 'trainState' | 'testState'> {
  const given = ['train_net_param', 'train_net', 'net_param', 'net'].filter(field => s.has(field))
  if (given.length !== 1)
    s.fail(
      "a solver needs exactly one of 'net', 'net_param', 'train_net' and 'train_net_param', but this one has " +
        `${given.length === 0 ? 'none' : given.join(' and ')}`
    )
  const train = reference(s, given[0])
  const { separate, count } = testNets(s)
  const states = s.messages('test_state')
  for (const [field, { length }] of Object.entries({ test_iter: s.numbers('test_iter'), test_state: states })) {
    if (length > 0 && length !== count) s.fail(`there are ${count} test nets, so '${field}' must be given ${count} times`, field)
  }
  const test = count === separate.length ? separate.at(-1) : undefined
  const [trainState, testState] = [s.messages('train_state')[0], states.at(-1)]
  return {
    train,
    ...(test === undefined ? {} : { test }),
    ...(trainState === undefined ? {} : { trainState }),
    ...(testState === undefined ? {} : { testState })
  }
}

/** Returns the test nets in their own files or messages, and the number of all tests. The tests of the training net come after those. */
function testNets(s: Message): { separate: NetReference[]; count: number } {
  const separate = [
    ...s.messages('test_net_param').map(net => ({ net: upgradeNet(net) })),
    ...s.strings('test_net').map(file => ({ file, at: s.atField('test_net') }))
  ]
  return { separate, count: Math.max(separate.length, s.numbers('test_iter').length, s.messages('test_state').length) }
}

function reference(s: Message, field: string): NetReference {
  return field.endsWith('param') ? { net: upgradeNet(s.message(field)) } : { file: s.string(field), at: s.atField(field) }
}

function update(s: Message): SolverUpdate {
  if (s.has('type') && s.has('solver_type')) s.fail("it has 'type' and the older 'solver_type'; give one of the two", 'solver_type')
  const type = s.has('solver_type') ? legacyTypes[s.string('solver_type')] : s.string('type')
  const momentum = fraction(s, 'momentum')
  const checkNoMomentum = () => momentum !== 0 && s.fail(`momentum cannot be used with ${type}; remove it`, 'momentum')
  switch (type) {
    case 'SGD':
    case 'Nesterov':
      return { type, momentum }
    case 'AdaGrad':
      checkNoMomentum()
      return { type, delta: fraction(s, 'delta') }
    case 'RMSProp':
      checkNoMomentum()
      return { type, decay: fraction(s, 'rms_decay'), delta: fraction(s, 'delta') }
    case 'AdaDelta':
      return { type, momentum, delta: fraction(s, 'delta') }
    case 'Adam':
      return { type, momentum, momentum2: fraction(s, 'momentum2'), delta: fraction(s, 'delta') }
    default:
      return s.fail(`unknown solver type '${type.slice(0, 60)}'; choose one of ${Object.values(legacyTypes).join(', ')}`, 'type')
  }
}

function policy(s: Message, maxIter: number): SolverPolicy {
  const name = s.has('lr_policy') ? s.string('lr_policy') : s.fail('\'lr_policy\' is missing; for a constant rate write lr_policy: "fixed"')
  const needed = (field: string, check = aboveZero) =>
    s.has(field) ? check(s, field) : s.fail(`lr_policy "${name}" needs '${field}'`, 'lr_policy')
  switch (name) {
    case 'fixed':
      return { policy: name }
    case 'step':
      return { policy: name, gamma: needed('gamma'), stepSize: needed('stepsize') }
    case 'multistep': {
      const gamma = needed('gamma')
      const stepValues = s.numbers('stepvalue')
      if (stepValues.length === 0) s.fail(`lr_policy "multistep" needs 'stepvalue'`, 'lr_policy')
      if (stepValues.some((v, i) => v < 0 || v <= stepValues[i - 1])) s.fail("each 'stepvalue' must be above the one before", 'stepvalue')
      return { policy: name, gamma, stepValues }
    }
    case 'exp':
      return { policy: name, gamma: needed('gamma') }
    case 'inv':
      return { policy: name, gamma: needed('gamma', nonNegative), power: needed('power', nonNegative) }
    case 'poly':
      return { policy: name, power: needed('power', nonNegative), maxSteps: maxIter }
    case 'sigmoid':
      return { policy: name, gamma: needed('gamma', finite), stepSize: needed('stepsize', nonNegative) }
    default:
      return s.fail(`unknown lr_policy '${name.slice(0, 60)}'; choose one of fixed, step, multistep, exp, inv, poly, sigmoid`, 'lr_policy')
  }
}

function notes(s: Message): string[] {
  const found: string[] = []
  const { count } = testNets(s)
  const stages = s.messages('test_state').at(-1)?.strings('stage') ?? []
  const which = stages.length > 0 ? ` (stage '${stages.join("', '")}')` : ''
  if (count > 1) found.push(`${s.has('test_state') ? 'test_state' : 'test_iter'}: only the last of the ${count} tests is run${which}`)
  if (s.number('average_loss') > 1) found.push('average_loss: the loss is reported for single steps')
  if (s.string('snapshot_format') === 'HDF5') found.push('snapshot_format HDF5: snapshots are written as .caffemodel and .solverstate')
  if (s.bool('snapshot_diff')) found.push('snapshot_diff: snapshots do not contain gradients')
  if (s.bool('debug_info')) found.push('debug_info: gradients are not printed')
  return found
}
