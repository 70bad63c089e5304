// Turns the levels and values of Parquet leaves into one value for each row.

import { check } from '../damage.ts'
import type { NdArray, NumberArray, Value } from '../types.ts'
import { type Run, rowStarts } from './chunk.ts'
import { type Leaf, valueType } from './footer.ts'
import { allocateLike } from './page.ts'

/** Sparse vectors are expanded, so this limit keeps a hashed feature space from exhausting the memory. */
const MAX_VECTOR_SIZE = 2 ** 24

/** Joins parts of a column. The result is a typed array if all parts are. */
export function concatenate(allParts: ArrayLike<Value>[]): ArrayLike<Value> {
  const parts = allParts.filter(part => part.length > 0)
  if (parts.length === 1) return parts[0]
  if (!parts.every(part => ArrayBuffer.isView(part))) return parts.flatMap(part => (Array.isArray(part) ? part : Array.from(part)))
  const typed = parts as NumberArray[]
  const length = typed.reduce((sum, part) => sum + part.length, 0)
  const isUniform = typed.length > 0 && typed.every(part => part.constructor === typed[0].constructor)
  const follows = (part: NumberArray, i: number) =>
    i === 0 || (part.buffer === typed[0].buffer && part.byteOffset === typed[i - 1].byteOffset + typed[i - 1].byteLength)
  if (isUniform && typed.every(follows)) {
    return new (typed[0].constructor as Float64ArrayConstructor)(typed[0].buffer, typed[0].byteOffset, length)
  }
  const output = isUniform ? allocateLike(typed[0], length) : new Float64Array(length)
  let offset = 0
  for (const part of typed) {
    output.set(part, offset)
    offset += part.length
  }
  return output
}

/** Returns the value of each row of a leaf. */
export function assemble(runs: Run[], leaf: Leaf): ArrayLike<Value> {
  const isNumber = valueType(leaf.element).type === 'number'
  if (leaf.lists.length > 0) return isNumber ? assembleLists(runs, leaf) : assembleStringLists(runs, leaf)
  const parts = runs.map(({ entries, definitions, values }) => {
    if (!definitions) return values
    const output: Value[] | Float64Array = isNumber ? new Float64Array(entries).fill(Number.NaN) : new Array(entries).fill(null)
    for (let i = 0, next = 0; i < entries; i++) if (definitions[i] === leaf.maxDefinition) output[i] = values[next++]
    return output
  })
  return concatenate(parts)
}

function assembleLists(runs: Run[], leaf: Leaf): Value[] {
  const rows: Value[] = []
  for (const run of joinSplitRows(runs, leaf)) {
    const { entries, definitions, repetitions = new Uint8Array() } = run
    const values = (run.values.length > 0 ? run.values : new Float64Array()) as NumberArray
    const starts = rowStarts(repetitions)
    for (let row = 0, next = 0; row < starts.length; row++) {
      const [start, end] = [starts[row], starts[row + 1] ?? entries]
      let present = end - start
      if (definitions) for (let i = start; i < end; i++) if (definitions[i] !== leaf.maxDefinition) present--
      const data = values.subarray(next, next + present)
      next += present
      if (present === end - start && leaf.lists.length === 1) rows.push({ data, shape: [present] })
      else rows.push(assembleRow(data, repetitions.subarray(start, end), definitions?.subarray(start, end), leaf))
    }
  }
  return rows
}

/** Returns each list of strings in JSON notation, without its null items. */
function assembleStringLists(runs: Run[], leaf: Leaf): Value[] {
  const rows: (Value[] | null)[] = []
  for (const { entries, definitions, repetitions, values } of joinSplitRows(runs, leaf)) {
    for (let i = 0, next = 0; i < entries; i++) {
      const level = definitions?.[i] ?? leaf.maxDefinition
      if (repetitions?.[i] === 0) rows.push(level < leaf.lists[0] - 1 ? null : [])
      if (level === leaf.maxDefinition) rows.at(-1)?.push(values[next++])
    }
  }
  return rows.map(items => items && JSON.stringify(items))
}

/** Merges each run that starts in the middle of a row with the run before it. */
function joinSplitRows(runs: Run[], leaf: Leaf): Run[] {
  const groups: Run[][] = []
  for (const run of runs) {
    if (run.repetitions?.[0] === 0) groups.push([])
    check(groups.length > 0, 'a column starts in the middle of a list')
    groups[groups.length - 1].push(run)
  }
  return groups.map(group => {
    if (group.length === 1) return group[0]
    const join = (levels: (run: Run) => Uint8Array | undefined) =>
      concatenate(group.map(run => levels(run) ?? new Uint8Array(run.entries).fill(leaf.maxDefinition))) as Uint8Array
    const repetitions = join(run => run.repetitions)
    const definitions = group.some(run => run.definitions) ? join(run => run.definitions) : undefined
    return { entries: repetitions.length, repetitions, definitions, values: concatenate(group.map(run => run.values)) as NumberArray }
  })
}

/** Assembles a row that is nested or has nulls. A null item becomes NaN. A row whose lists do not form a rectangle is missing. */
function assembleRow(values: NumberArray, repetitions: Uint8Array, definitions: Uint8Array | undefined, leaf: Leaf): NdArray | null {
  const { lists, maxDefinition } = leaf
  const depth = lists.length
  if (definitions?.some(level => level < lists[depth - 1])) {
    const isEmpty = definitions.length === 1 && definitions[0] === lists[0] - 1
    return isEmpty ? { data: values, shape: lists.map(() => 0) } : null
  }
  const shape = lists.map(() => 0)
  const sizes = lists.map(() => 1)
  for (let i = 1; i <= repetitions.length; i++) {
    // An entry continues the list at its level and closes the deeper ones.
    const level = i < repetitions.length ? repetitions[i] : 0
    for (let axis = level; axis < depth; axis++) {
      if (shape[axis] !== 0 && shape[axis] !== sizes[axis]) return null
      shape[axis] = sizes[axis]
      sizes[axis] = 1
    }
    if (level > depth) throw new Error('a list is nested more deeply than its schema allows')
    if (level > 0) sizes[level - 1]++
  }
  if (!definitions || values.length === definitions.length) return { data: values, shape }
  let next = 0
  return { data: Float64Array.from(definitions, level => (level === maxDefinition ? values[next++] : Number.NaN)), shape }
}

/** Builds dense arrays from the four columns of a Spark ML vector, whose type is 0 if it is sparse and 1 if it is dense. */
export function assembleVectors([types, sizes, indices, values]: ArrayLike<Value>[]): Value[] {
  return Array.from(types, (type, row) => {
    if (type !== 0) return values[row]
    const [size, positions, items] = [sizes[row] as number, indices[row] as NdArray | null, values[row] as NdArray | null]
    check(positions && items && positions.data.length === items.data.length, 'a sparse vector is incomplete')
    check(size >= 0 && size <= MAX_VECTOR_SIZE, `a sparse vector has ${size} elements, and the limit is ${MAX_VECTOR_SIZE}`)
    const data = new Float64Array(size)
    for (let i = 0; i < items.data.length; i++) {
      check(positions.data[i] >= 0 && positions.data[i] < size, 'a sparse vector has an index beyond its size')
      data[positions.data[i]] = items.data[i]
    }
    return { data, shape: [size] }
  })
}
