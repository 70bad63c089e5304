import type { Columns, Value } from '../formats/types.ts'
import { printable, type UriOptions } from '../options.ts'
import type { Tensor } from '../types.ts'
import { isArray, stackArrays } from './array.ts'
import { textFinder } from './cleaning.ts'
import { labelListEncoder } from './label-lists.ts'
import type { BadRecord } from './types.ts'

/** The label of a position that counts for neither loss nor accuracy. */
export const IGNORED_LABEL = -1

/** How the label fields of a record become its labels. */
export interface LabelSettings {
  /**
   * - `index`: the values are class indices
   * - `name`: the values are looked up in `names`
   * - `one-hot`: the class is the position of the 1 in an array
   * - `target`: the values are regression targets
   */
  kind: 'index' | 'name' | 'one-hot' | 'target'
  /** The number of classes, or of targets per sample. */
  classes: number
  /** The shape of one sample's labels. Only the first size may be −1. */
  shape: number[]
  names?: string[]
  /** The length at which longer label arrays are cut off, if their length varies. */
  maxLength?: number
  /** The number that regression targets are divided by. The model's outputs must be multiplied by it. @default 1 */
  scale?: number
  /** For a forecast, in place of `scale`: each label field becomes `(value − center) / scale`. */
  centers?: number[]
  scales?: number[]
  /** The label that counts for neither loss nor accuracy. It is a class's name if there is such a class, and otherwise a class index. */
  ignored?: number
  /** Set if a value lists the sample's classes, and says what the numbers in it are. The targets are 1 for those classes, and else 0. */
  lists?: 'indices' | 'names'
}

/** Says how regression targets were scaled. Output `k` of a model stands for `output · scales[i] + centers[i]`, with `i = k % scales.length`. */
export interface TargetScaling {
  centers: number[]
  scales: number[]
}

export function ignoreLabelOption(options: UriOptions): number | undefined {
  return options.parse('ignore-label', 'a whole number', text => (/^-?\d{1,10}$/.test(text) ? Number(text) : undefined))
}

/** Returns the class index that stands for the ignored label. The names of characters and tokens are never taken for numbers. */
export function ignoredIndex({ ignored, names, shape }: Pick<LabelSettings, 'ignored' | 'names' | 'shape'>): number | undefined {
  const named = ignored === undefined || shape.length > 0 ? -1 : (names?.indexOf(String(ignored)) ?? -1)
  return named < 0 ? ignored : named
}

export type LabelEncoder = (columns: Columns, count: number) => { labels: Tensor; bad: BadRecord[] }

/** Returns the number in a field that holds one value, which may be stored as an array of one element. NaN stands for a missing value. */
export function scalarOf(value: Value | undefined): number | string {
  if (isArray(value)) return value.data.length === 1 ? value.data[0]! : Number.NaN
  return typeof value === 'number' || (typeof value === 'string' && value !== '') ? value : Number.NaN
}

/** Returns a function that gives the index of a class's name, however a file spells it, or undefined if there is no such class. */
export function classFinder(names: string[], ignored?: number): (value: number | string) => number | undefined {
  const all = ignored === undefined ? names : [...names, String(ignored)]
  const find = textFinder(all)
  return value => {
    const index = find(value)
    if (index === undefined || index < 0) return undefined
    return ignored !== undefined && all[index] === String(ignored) ? IGNORED_LABEL : index
  }
}

export function createLabelEncoder(fields: string[], settings: LabelSettings): LabelEncoder {
  const { kind, classes, shape, names, maxLength, scale = 1, centers, scales } = settings
  if (settings.lists !== undefined) {
    const encode = labelListEncoder(classes, names, settings.lists === 'names')
    return (columns, count) => encode(columns[fields[0]!]!, count)
  }
  const findName = classFinder(kind === 'name' ? names! : [], settings.ignored)
  const ignored = ignoredIndex(settings)
  const classOf = (value: Value | undefined): number | undefined => {
    if (kind === 'name') return findName(scalarOf(value))
    const index = kind !== 'one-hot' ? scalarOf(value) : isArray(value) && value.data.includes(1) ? value.data.indexOf(1) : Number.NaN
    if (index === ignored) return IGNORED_LABEL
    return Number.isInteger(index) && (index as number) < classes ? (index as number) : undefined
  }

  return (columns, count) => {
    const bad: BadRecord[] = []
    const values = columns[fields[0]!]!
    if (fields.length === 1 && shape.length > 0) {
      const targets = kind === 'target'
      const padding = targets ? 0 : IGNORED_LABEL
      const labels = stackArrays(
        values,
        count,
        { type: targets ? 'float32' : 'int32', shape, padding, ...(maxLength && { maxLength }) },
        bad
      )
      for (let i = 0; scale !== 1 && i < labels.data.length; i++) labels.data[i] /= scale
      const size = labels.data.length / count
      for (let i = 0; !targets && i < labels.data.length; i++) {
        if (labels.data[i] === ignored) labels.data[i] = IGNORED_LABEL
        if (labels.data[i]! < classes) continue
        const index = Math.floor(i / size)
        bad.push({ index, reason: `it has the label ${labels.data[i]}, but there are only ${classes} classes` })
        i = (index + 1) * size - 1
      }
      return { labels, bad }
    }
    const data = kind === 'target' ? new Float32Array(count * fields.length) : new Int32Array(count)
    for (let index = 0; index < count; index++) {
      for (let k = 0; k < fields.length; k++) {
        const value = columns[fields[k]!]![index]
        const label = kind === 'target' ? scalarOf(value) : classOf(value)
        if (Number.isFinite(label)) data[index * fields.length + k] = ((label as number) - (centers?.[k] ?? 0)) / (scales?.[k] ?? scale)
        else bad.push({ index, reason: whyInvalid(scalarOf(value), settings) })
      }
    }
    return { labels: { data, shape: [count, ...shape] }, bad }
  }
}

function whyInvalid(value: number | string, { kind, classes }: LabelSettings): string {
  if (Number.isNaN(value)) return 'the label is missing'
  if (typeof value === 'string' && kind === 'index') {
    return `the label '${printable(value)}' is not a number like the others (--data-option categorical=COLUMN makes it a class)`
  }
  return `the label '${printable(String(value))}' is not ${kind === 'target' ? 'a finite number' : `one of the ${classes} classes`}`
}
