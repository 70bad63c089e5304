// Regression targets that are far from 1 make training diverge or stall at the usual learning rates.
import { isArray } from '../encodings/array.ts'
import type { LabelSettings, TargetScaling } from '../encodings/labels.ts'
import type { TableColumn } from '../encodings/table.ts'
import type { Field, IndexContext } from '../formats/types.ts'
import type { UriOptions } from '../options.ts'
import { listNames } from './choose-fields.ts'
import type { SelectedRecords } from './selected-records.ts'

/** Targets get a warning if they are this many times larger or smaller than 1. */
const FAR = 100
/** Most targets of a forecast then lie within ±0.5. With larger ones, a recurrent model takes much longer to follow a trend. */
const DEVIATIONS_PER_UNIT = 4
const SAMPLE_RECORDS = 2000
const SAMPLE_VALUES = 1_000_000

export function targetScaleOption(options: UriOptions): number | undefined {
  return options.parse('target-scale', 'a positive number', text => (Number(text) > 0 && Number(text) < 1e300 ? Number(text) : undefined))
}

/** Returns the flag that brings this root mean square between 1 and 10. Smaller targets would drown in an untrained model's outputs. */
function scaleFlag(typical: number): string {
  return `--data-option target-scale=${Number(`1e${Math.floor(Math.log10(typical))}`)}`
}

/** Adds a scale to the flags that make whole numbers regression targets, if training would diverge without it. */
export function withTargetScale(flags: string, { squares, values }: { squares: number; values: number }): string {
  const typical = Math.sqrt(squares / values)
  return typical >= FAR && Number.isFinite(typical) ? `${flags} ${scaleFlag(typical)}` : flags
}

/** Returns the range and the root mean square of the targets in a sample of the records, and the size of that sample. */
async function measureTargets(fields: Field[], classes: number, records: SelectedRecords) {
  const names = fields.map(field => field.name)
  const { ids, columns } = await records.sample(names, Math.min(SAMPLE_RECORDS, Math.ceil(SAMPLE_VALUES / classes)))
  let [min, max, squares, count] = [Number.POSITIVE_INFINITY, Number.NEGATIVE_INFINITY, 0, 0]
  for (const cell of names.flatMap(name => Array.from(columns[name]))) {
    for (const value of isArray(cell) ? cell.data : [cell]) {
      // Other values are reported later, as bad records.
      if (typeof value !== 'number' || !Number.isFinite(value ** 2)) continue
      min = Math.min(min, value)
      max = Math.max(max, value)
      squares += value ** 2
      count++
    }
  }
  return { min, max, typical: Math.sqrt(squares / count), sampled: ids.length }
}

/** Returns the mean of each target, and a multiple of its deviation. */
export async function fitTargetScaling(fields: Field[], records: SelectedRecords): Promise<TargetScaling> {
  const scaling: TargetScaling = { centers: [], scales: [] }
  for (const { name } of fields) {
    const all = new Float64Array(records.count)
    let count = 0
    for await (const { columns } of records.scan([name])) {
      // Other values are reported later, as bad records.
      for (const value of Array.from(columns[name])) if (typeof value === 'number' && Number.isFinite(value ** 2)) all[count++] = value
    }
    // Sorting makes the sums independent of the order of the rows.
    const values = all.subarray(0, count).sort()
    const mean = count === 0 ? 0 : values[0] + values.reduce((sum, value) => sum + (value - values[0]), 0) / count
    scaling.centers.push(mean)
    scaling.scales.push(DEVIATIONS_PER_UNIT * Math.sqrt(values.reduce((sum, value) => sum + (value - mean) ** 2, 0) / count) || 1)
  }
  return scaling
}

/** Returns the scaling that goes with the columns of a fine-tuned model, which hold the past of its targets, if they have them all. */
export function pretrainedTargetScaling(names: string[], columns: TableColumn[]): TargetScaling | undefined {
  const found = names.flatMap(name => columns.flatMap(column => (column.name === name && column.kind === 'number' ? [column] : [])))
  if (found.length !== names.length || found.some(({ mean, std }) => mean === 0 && std === 1)) return undefined
  return { centers: found.map(({ mean }) => mean), scales: found.map(({ std }) => DEVIATIONS_PER_UNIT * std) }
}

/** Returns the scale of a forecast under table rules 2: the root mean square of the targets, with one digit. */
export async function fitTargetScale(fields: Field[], records: SelectedRecords): Promise<number> {
  return Number((await measureTargets(fields, fields.length, records)).typical.toPrecision(1)) || 1
}

/** Suggests a power of ten for `target-scale` if a sample of the scaled targets is far from 1. */
export async function noteTargetRange(
  fields: Field[],
  { classes, scale = 1 }: LabelSettings,
  records: SelectedRecords,
  { note }: IndexContext
): Promise<void> {
  const { min, max, typical, sampled } = await measureTargets(fields, classes, records)
  const isLarge = typical >= FAR * scale
  const isSmall = typical > 0 && Math.max(-min, max) <= scale / FAR
  if (!isLarge && !isSmall) return
  const [from, to] = [min, max].map(value => Number(value.toPrecision(6)))
  const scope = sampled < records.count ? `in ${sampled} samples, ` : ''
  note(
    `${scope}the targets in ${listNames(fields)} range from ${from} to ${to}, so training may ${isLarge ? 'diverge' : 'fit them poorly'}; ` +
      `${scaleFlag(typical)} brings them near 1`
  )
}
