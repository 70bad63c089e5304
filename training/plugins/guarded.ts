/** Checks what a plug-in exports, and wraps it so that its code runs under a {@link Guard} and its results are checked too. */
import { GradmeshError } from '../../common/index.ts'
import type { Codec } from '../compression/codecs.ts'
import type { ExchangeStrategy, StrategyEffect } from '../exchange/strategy.ts'
import { type ArithmeticEffect, isArithmetic } from '../strategies/arithmetic.ts'
import type { Optimizer } from '../toolkit/optimizer.ts'
import type { OptimizerPlugin } from '../toolkit/optimizer-plugin.ts'
import { firstLine, type Guard } from './guard.ts'

/** The type of each member that an object must have. `count` is an integer of at least 0. */
type Members = Record<string, 'string' | 'boolean' | 'function' | 'object' | 'count'>

const STRATEGY: Members = {
  ...{ name: 'string', synchronous: 'boolean', create: 'function', arenas: 'function', step: 'function' },
  ...{ settled: 'function', checkpoint: 'function', restore: 'function' }
}
const CODEC: Members = { name: 'string', feedback: 'boolean', memory: 'count', words: 'function', encode: 'function', decode: 'function' }
const OPTIMIZER_PLUGIN: Members = { name: 'string', defaults: 'object', create: 'function' }
const OPTIMIZER: Members = { name: 'string', stateFloats: 'count', stateParts: 'object', apply: 'function' }
const ARENA_SIZES: Members = { outgoing: 'count', landing: 'count', state: 'count' }

const OTHER_EFFECTS: Record<Exclude<StrategyEffect, ArithmeticEffect>['type'], true> = {
  ...{ receive: true, send: true, allreduce: true, cancel: true, message: true },
  ...{ compute: true, apply: true, commit: true, report: true, setTimer: true, cancelTimer: true }
}

const isCount = (value: unknown) => Number.isSafeInteger(value) && (value as number) >= 0
/** The key of a strategy's guard. It is a property, so that wrappers such as `overChannels` copy it. */
const GUARD = Symbol('guard')

/** Returns the guard of a strategy that is a plug-in. */
export function guardOf(strategy: ExchangeStrategy<any>): Guard | undefined {
  return Reflect.get(strategy, GUARD)
}

/** @param problem - says what is wrong with the value as a whole, such as `is not a codec` */
function checkMembers<T>(guard: Guard, value: unknown, members: Members, problem: string): T {
  if (value instanceof Promise) guard.fail(`${problem}: it is a promise, but a plug-in must be synchronous`)
  if (typeof value !== 'object' || value === null) {
    return guard.fail(
      `${problem}: expected an object with ${Object.keys(members).join(', ')}, but got ${value === null ? value : typeof value}`
    )
  }
  for (const [name, type] of Object.entries(members)) {
    const member: unknown = Reflect.get(value, name)
    if (type === 'count' ? isCount(member) : typeof member === type && member !== null) continue
    guard.fail(
      `${problem}: '${name}' must be ${type === 'count' ? 'an integer of at least 0' : type === 'object' ? 'an object' : `a ${type}`}`
    )
  }
  return value as T
}

/** @throws InvalidParametersError if `value` is not a strategy */
export function guardedStrategy(guard: Guard, value: unknown): ExchangeStrategy<any> {
  const strategy = checkMembers<ExchangeStrategy<any>>(guard, value, STRATEGY, 'is not a strategy')
  const { allreduces, stages, acceptsBuckets, backups, counts, gathers, roundEnd } = strategy
  const method =
    <A extends unknown[], R>(name: string, work: (...args: A) => R, validates = false) =>
    (...args: A): R =>
      guard.call(`in ${name}()`, () => work.apply(strategy, args), { validates })
  const arenas = method('arenas', strategy.arenas)
  const guarded: ExchangeStrategy<any> = {
    ...strategy,
    name: strategy.name,
    synchronous: strategy.synchronous,
    create: method('create', strategy.create, true),
    restore: method('restore', strategy.restore, true),
    settled: method('settled', strategy.settled),
    checkpoint: method('checkpoint', strategy.checkpoint),
    allreduces: allreduces && method('allreduces', allreduces),
    stages: stages && method('stages', stages),
    acceptsBuckets: acceptsBuckets && method('acceptsBuckets', acceptsBuckets),
    backups: backups && method('backups', backups),
    counts: counts && method('counts', counts),
    gathers: gathers && method('gathers', gathers),
    roundEnd: roundEnd && method('roundEnd', roundEnd),
    arenas: (state, group) => checkMembers(guard, arenas(state, group), ARENA_SIZES, 'returned invalid sizes from arenas()'),
    step(state, event, env) {
      const where = `in step() on the event '${event.type}'`
      const effects = guard.call(where, () => strategy.step(state, event, env))
      if (!Array.isArray(effects)) guard.fail(`did not return an array of effects ${where}`)
      return effects.map(effect => guardedEffect(guard, effect, where))
    }
  }
  return Object.assign(guarded, { [GUARD]: guard })
}

function guardedEffect(guard: Guard, effect: StrategyEffect, where: string): StrategyEffect {
  // An executor would skip an effect that it does not know.
  if (!(effect && (isArithmetic(effect) || Object.hasOwn(OTHER_EFFECTS, effect.type)))) {
    guard.fail(`returned the unknown effect '${firstLine((effect as { type?: unknown } | undefined)?.type)}' ${where}`)
  }
  if (effect.type !== 'kernel') return effect
  return { ...effect, run: (into, ...inputs) => guard.call('in a kernel', () => effect.run(into, ...inputs), { floats: into.length }) }
}

/** Rethrows an error that occurred while the effects of a strategy ran. If the strategy is a plug-in, the error is its failure. */
export function rethrowEffectError(strategy: ExchangeStrategy<any>, error: unknown): never {
  if (!(error instanceof GradmeshError)) guardOf(strategy)?.fail(`returned an effect that cannot be run: ${firstLine(error)}`, error)
  throw error
}

/**
 * @param value - a codec, or a function that creates one from `parameter`
 * @throws InvalidParametersError if it is neither
 */
export function guardedCodec(guard: Guard, value: unknown, parameter?: number): Codec {
  const made = typeof value === 'function' ? guard.call('when it was created', () => value(parameter), { validates: true }) : value
  const codec = checkMembers<Codec>(guard, made, CODEC, 'is not a codec')
  const { name, feedback, memory, fraction, clip } = codec
  // Reducers ask for the same few sizes in every step.
  const sizes = new Map<number, number>()
  return {
    ...{ name, feedback, memory, fraction },
    words(n) {
      const words = sizes.get(n) ?? guard.call('in words()', () => codec.words(n))
      if (!isCount(words)) guard.fail(`returned ${words} from words(${n}), which must be an integer of at least 0`)
      sizes.set(n, words)
      return words
    },
    encode: (from, into, encoding) => guard.call('in encode()', () => codec.encode(from, into, encoding), { floats: from.length }),
    decode(from, into) {
      const valid = guard.call('in decode()', () => codec.decode(from, into), { floats: into.length })
      // Without this check, a missing return statement would discard every update as malformed.
      return typeof valid === 'boolean' ? valid : guard.fail('must return true or false from decode()')
    },
    clip: clip && ((residual, encoding) => guard.call('in clip()', () => clip.call(codec, residual, encoding), { floats: residual.length }))
  }
}

/** @throws InvalidParametersError if `value` is not an optimizer plug-in */
export function guardedOptimizer(guard: Guard, value: unknown): OptimizerPlugin {
  const plugin = checkMembers<OptimizerPlugin>(guard, value, OPTIMIZER_PLUGIN, 'is not an optimizer')
  return {
    name: plugin.name,
    defaults: plugin.defaults,
    create(settings, layout) {
      const floats = layout.total
      const made = guard.call('in create()', () => plugin.create(settings, layout), { floats, validates: true })
      const optimizer = checkMembers<Optimizer>(guard, made, OPTIMIZER, 'did not return an optimizer from create()')
      const { name, stateFloats, stateParts } = optimizer
      return { name, stateFloats, stateParts, apply: update => guard.call('in apply()', () => optimizer.apply(update), { floats }) }
    }
  }
}
