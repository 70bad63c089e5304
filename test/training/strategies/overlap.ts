import type { Range } from '../../../training/strategies/index.ts'

/** Returns whether two ranges overlap. */
export function overlap(a: Range, b: Range): boolean {
  return a.arena === b.arena && a.offset < b.offset + b.length && b.offset < a.offset + a.length
}
