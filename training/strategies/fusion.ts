// Runs consecutive element-wise effects slice by slice. That gives the same bits as one effect after the other, in one pass over memory.
import { SLICE_FLOATS, type Slices } from '../exchange/slices.ts'
import type { Range } from '../exchange/strategy.ts'
import { type Arenas, type ArithmeticEffect, runArithmetic, view } from './arithmetic.ts'

const ELEMENTWISE = new Set<ArithmeticEffect['type']>([
  'fill',
  'copy',
  'reduce',
  'blend',
  'combine',
  'multiply',
  'divide',
  'offset',
  'root'
])
/** Comparing the ranges of a pass takes quadratic time. */
const MAX_FUSED = 16

/** Whether `next` can join the pass of `effects`, which may be empty. */
export function canFuse(effects: readonly ArithmeticEffect[], next: ArithmeticEffect): boolean {
  const all = [...effects, next]
  if (next.into.length <= SLICE_FLOATS || all.length > MAX_FUSED || !all.every(isElementwise)) return false
  const operands = all.flatMap(operandsOf)
  return all.every(({ into }) => operands.every(([, range]) => isAlignedOrApart(into, range)))
}

export function isElementwise(effect: ArithmeticEffect): boolean {
  const fits = ([name, { length }]: [string, Range]) => length === effect.into.length || (name === 'by' && length === 1)
  return ELEMENTWISE.has(effect.type) && effect.into.length > SLICE_FLOATS && operandsOf(effect).every(fits)
}

/** Runs effects that {@link canFuse} has accepted, or any single one. */
export function* fusedSlices(effects: readonly ArithmeticEffect[], arenas: Arenas): Slices {
  const [first] = effects
  if (!canFuse([], first)) {
    runArithmetic(first, arenas)
    yield floatsOf(first)
    return
  }
  // A range outside its arena must fail before anything is written.
  for (const [, range] of effects.flatMap(operandsOf)) view(arenas, range)
  let windows = effects.map(windowOn)
  while (windows.length > 0) {
    for (const window of windows) {
      const length = Math.min(window.left, SLICE_FLOATS)
      for (const range of window.ranges) range.length = length
      runArithmetic(window.effect, arenas)
      for (const range of window.ranges) range.offset += length
      window.left -= length
    }
    yield SLICE_FLOATS * windows.length
    windows = windows.filter(({ left }) => left > 0)
  }
}

/** Returns a measure of an effect's cost. */
export function floatsOf(effect: ArithmeticEffect): number {
  return Math.max(effect.into.length, 'from' in effect ? effect.from.length : 0)
}

function operandsOf(effect: ArithmeticEffect): [string, Range][] {
  return ['into', 'from', 'by'].flatMap((name): [string, Range][] => (name in effect ? [[name, Reflect.get(effect, name)]] : []))
}

/** Returns a copy of an effect, and the ranges of it that move from slice to slice. */
function windowOn(whole: ArithmeticEffect): { effect: ArithmeticEffect; ranges: Range[]; left: number } {
  const moving = operandsOf(whole).flatMap(([name, range]) => (range.length > 1 ? [[name, { ...range }] as const] : []))
  return { effect: { ...whole, ...Object.fromEntries(moving) }, ranges: moving.map(([, range]) => range), left: whole.into.length }
}

function isAlignedOrApart(a: Range, b: Range): boolean {
  if (a.arena !== b.arena || (a.offset === b.offset && b.length > 1)) return true
  return a.offset + a.length <= b.offset || b.offset + b.length <= a.offset
}
