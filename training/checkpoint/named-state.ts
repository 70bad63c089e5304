/**
 * Names every piece of a trainer's state, so that a checkpoint does not depend on how the model is split.
 *
 * | Name | Contents |
 * | --- | --- |
 * | `NAME` | A parameter or a running statistic |
 * | `@missed/NAME` | The number of updates that left the parameter out |
 * | `@best/NAME` | One of the above in the best model so far. An unsplit checkpoint has all of them in one tensor, `@best`. |
 * | `@optimizer/KEY/NAME` | The optimizer's state for a parameter, such as `@optimizer/mean/head.weight` |
 * | `@optimizer/KEY` | State that is the same for all parameters, such as the step count |
 * | `@strategy/N/NAME` | Array N of the strategy's state, such as DiLoCo's outer momentum |
 * | `@optimizer#DIGEST`, `@strategy#DIGEST` | State that has no such form. Only a part with the same tensors can load it. |
 *
 * The last row covers a script's attached objects, an optimizer plug-in that is not divided by parameter, and a codec's state.
 *
 * All tensors are float32. If a tensor in a part's file is a range of rows, the file's metadata key `rows` gives the whole `shape` and the
 * first `row`. The metadata key `best` has the step and the result of the best model.
 */
import { createHash } from 'node:crypto'
import type { StatePart } from '../optimizers/index.ts'

/** The name of the statistic that `GradientDelivery.tracksUsage` describes. */
export const USAGE_NAME = '@missed'

export const BEST_NAME = '@best'
export const BEST_PREFIX = `${BEST_NAME}/`

/** A tensor of a layout. With `whole`, it is the rows from `row` on of a larger one. */
export interface PlacedRows {
  name: string
  shape: number[]
  offset: number
  size: number
  whole?: { shape: number[]; row: number } | undefined
  optional?: boolean | undefined
}

/** A tensor in an optimizer's state. Without a `parameter`, it belongs to all of them. The offset counts floats. */
export interface OptimizerTensor {
  key: string
  parameter?: string | undefined
  shape: number[]
  offset: number
}

/** What the arenas of a trainer contain. */
export interface StateLayout {
  parameters: readonly PlacedRows[]
  /** Their offsets count from the start of the `parameters` arena. */
  statistics: readonly PlacedRows[]
  /** The `tensors` are absent if the state is not divided by parameter. */
  optimizer: { floats: number; tensors?: readonly OptimizerTensor[] | undefined }
  /** The state begins with `arrays` arrays that have the layout of the `parameters` arena. */
  strategy: { floats: number; arrays: number }
}

/** A range of an arena that holds a named tensor, or some of its rows. */
export interface NamedRange extends PlacedRows {
  arena: 'parameters' | 'optimizer' | 'state'
}

/** Returns the tensors of a built-in optimizer, or undefined if one of its buffers covers only some of the parameters. */
export function optimizerTensorsOf(parts: readonly StatePart[], parameters: readonly PlacedRows[]): OptimizerTensor[] | undefined {
  const total = parameters.reduce((sum, { size }) => sum + size, 0)
  const isCount = ({ name, size }: StatePart) => name === 'step' && size === 1
  const hasGroups = new Set(parts.map(part => part.name)).size < parts.length
  if (hasGroups || !parts.every(part => isCount(part) || part.size === total)) return undefined
  return parts.flatMap((part): OptimizerTensor[] =>
    isCount(part)
      ? [{ key: part.name, shape: [], offset: part.offset }]
      : parameters.map(({ name, shape, offset }) => ({ key: part.name, parameter: name, shape, offset: part.offset + offset }))
  )
}

/** Lists the ranges that make up a trainer's state. None of them is empty. */
export function namedRanges(layout: StateLayout): NamedRange[] {
  const { parameters, statistics, strategy } = layout
  const usageOf = ({ offset }: PlacedRows): PlacedRows[] =>
    parameters.map(({ name }, i) => ({ name: `${USAGE_NAME}/${name}`, shape: [], offset: offset + i, size: 1, optional: true }))
  const model = [...parameters, ...statistics.flatMap(tensor => (tensor.name === USAGE_NAME ? usageOf(tensor) : [tensor]))]
  const floats = model.reduce((sum, { size }) => sum + size, 0)
  const digest = digestOf(parameters)
  const arrays = Array.from({ length: strategy.floats === 0 ? 0 : strategy.arrays }, (_, i) =>
    model.map(tensor => ({ ...tensor, name: `@strategy/${i}/${tensor.name}`, offset: i * floats + tensor.offset }))
  )
  const rest = flat(`@strategy#${digest}`, arrays.length * floats, strategy.floats)
  return [
    ...model.map(tensor => ({ ...tensor, arena: 'parameters' as const })),
    ...optimizerRanges(layout, digest).map(tensor => ({ ...tensor, arena: 'optimizer' as const })),
    ...[...arrays.flat(), rest].map(tensor => ({ ...tensor, optional: true, arena: 'state' as const }))
  ].filter(({ size }) => size > 0)
}

function optimizerRanges({ parameters, optimizer: { floats, tensors } }: StateLayout, digest: string): PlacedRows[] {
  if (tensors === undefined) return [flat(tiedOptimizerName(parameters), 0, floats)]
  // A part without trained parameters may not count its steps.
  if (parameters.every(({ size }) => size === 0)) return []
  const byName = new Map(parameters.map(parameter => [parameter.name, parameter]))
  return tensors.map(({ key, parameter, shape, offset }) => {
    const range = { name: `@optimizer/${key}`, shape, offset, size: sizeOf(shape) }
    if (parameter === undefined) return range
    const { whole, shape: parameterShape } = byName.get(parameter)!
    const name = `${range.name}/${parameter}`
    if (whole === undefined || shape.length === 0) return { ...range, name }
    // State that summarizes the rows of one part, as Adafactor's does, means nothing to a part with other rows.
    return shape.join() === parameterShape.join() ? { ...range, name, whole } : { ...range, name: `${name}#${digest}` }
  })
}

/** Returns the name of an optimizer's state that is not divided by parameter, for a part with these tensors. */
export function tiedOptimizerName(parameters: readonly PlacedRows[]): string {
  return `@optimizer#${digestOf(parameters)}`
}

/** Whether only a part with the same tensors can load the range of this name. */
export function isTiedToLayout(name: string): boolean {
  return /^@.*#[\da-f]{12}$/.test(name)
}

/** Returns the index of a range's first value in its whole tensor. */
export function startOf({ whole }: Pick<PlacedRows, 'whole'>): number {
  return whole === undefined ? 0 : whole.row * sizeOf(whole.shape.slice(1))
}

export function sizeOf(shape: readonly number[]): number {
  return shape.reduce((a, b) => a * b, 1)
}

function flat(name: string, start: number, end: number): PlacedRows {
  return { name, shape: [end - start], offset: start, size: end - start }
}

function digestOf(parameters: readonly PlacedRows[]): string {
  const tensors = parameters.map(({ name, shape, whole }) => [name, shape, whole?.row ?? 0])
  return createHash('sha256').update(JSON.stringify(tensors)).digest('hex').slice(0, 12)
}
