import assert from 'node:assert/strict'
import type { ShmSlice } from '../../../../native/index.ts'

/** Sums arrays in place, element by element, in the order that the slices specify. The slices must not overlap. */
export function addUp(slices: readonly ShmSlice[], arrays: Float32Array[]): void {
  const before = arrays.map(array => array.slice())
  const covered = new Uint8Array(before[0].length)
  for (const { owner, start, end, order } of slices) {
    assert.ok(owner < arrays.length)
    for (let i = start; i < end; i++) {
      assert.equal(covered[i]++, 0, 'no float in two slices')
      const stack: number[] = []
      for (const item of order) stack.push(item >= 0 ? before[item][i] : Math.fround(stack.pop()! + stack.pop()!))
      for (const array of arrays) array[i] = stack[0]
    }
  }
}
