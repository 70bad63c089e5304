import assert from 'node:assert/strict'
import type { ShmSlice } from '../../../native/index.ts'

function sum(a: Float32Array, b: Float32Array): Float32Array {
  const result = new Float32Array(a.length)
  for (let i = 0; i < a.length; i++) result[i] = a[i] + b[i]
  return result
}

/** Sums arrays in place, element by element, in the order that the slices specify. The slices must not overlap. */
export function addUp(slices: readonly ShmSlice[], arrays: Float32Array[]): void {
  const before = arrays.map(array => array.slice())
  const covered = new Uint8Array(before[0].length)
  for (const { owner, start, end, order } of slices) {
    assert.ok(owner < arrays.length)
    assert.ok(!covered.subarray(start, end).includes(1), 'no float is in two slices')
    covered.fill(1, start, end)
    const stack: Float32Array[] = []
    for (const item of order) stack.push(item >= 0 ? before[item].subarray(start, end) : sum(stack.pop()!, stack.pop()!))
    for (const array of arrays) array.set(stack[0], start)
  }
}
