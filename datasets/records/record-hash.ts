import { createHash } from 'node:crypto'
import { hash32, mix32 } from '../../common/index.ts'
import type { Value } from '../formats/types.ts'

const number = new Float64Array(1)
const words = new Uint32Array(number.buffer)

/**
 * Returns a hash of 53 bits for each record. Equal values give equal hashes, whichever numeric type a file stores them in. The hashes of
 * text decide which groups are held out, so they must never change.
 */
export function hashRecords(columns: ArrayLike<Value>[], count: number): Float64Array {
  const [low, high] = [new Uint32Array(count), new Uint32Array(count)]
  const add = (i: number, first: number, second: number): void => {
    const mixed = mix32(low[i]! ^ first)
    high[i] = mix32(high[i]! + (mixed ^ second) + 1)
    low[i] = mixed + high[i]!
  }
  const addNumber = (i: number, value: number): void => {
    // Adding 0 turns −0 into 0, and NaN may have many bit patterns.
    number[0] = value + 0
    if (Number.isNaN(value)) add(i, 1, 1)
    else add(i, words[0]!, words[1]!)
  }
  for (const column of columns) {
    for (let i = 0; i < count; i++) {
      const value = column[i] ?? Number.NaN
      if (typeof value === 'number') addNumber(i, value)
      else if (typeof value === 'string') add(i, hash32(value, 1), hash32(value, 2))
      else if (value instanceof Uint8Array) {
        const digest = createHash('sha256').update(value).digest()
        add(i, digest.readUInt32LE(0), digest.readUInt32LE(4))
      } else {
        add(i, value.data.length, 2)
        for (let k = 0; k < value.data.length; k++) addNumber(i, value.data[k]!)
      }
    }
  }
  const hashes = new Float64Array(count)
  for (let i = 0; i < count; i++) hashes[i] = (high[i]! >>> 11) * 2 ** 32 + low[i]!
  return hashes
}
