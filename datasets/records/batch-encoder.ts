import { invariant } from '../../common/index.ts'
import { isArray } from '../encodings/array.ts'
import { encodings } from '../encodings/index.ts'
import { createLabelEncoder, IGNORED_LABEL, type LabelEncoder, type LabelSettings } from '../encodings/labels.ts'
import type { BadRecord, Encoder, Encoding } from '../encodings/types.ts'
import type { Columns } from '../formats/types.ts'
import { sampleSize } from '../splits.ts'
import type { Preprocessing, Tensor, TrainingPass } from '../types.ts'

/** The tensors of some records, and the records that could not be encoded. */
export interface EncodedBatch {
  inputs: Record<string, Tensor>
  labels: Tensor
  bad: BadRecord[]
}

/** Converts records to tensors, in this thread or in others. */
export interface BatchEncoder {
  encode(columns: Columns, ids: Uint32Array, training?: TrainingPass): Promise<EncodedBatch>
}

export function encodingNamed(name: string): Encoding {
  const encoding = encodings.find(other => other.name === name)
  invariant(encoding !== undefined, `the encoding ${name} exists`)
  return encoding
}

/** Returns the names of all fields that the inputs and the labels are made from. */
export function fieldsOf({ inputs, label }: Preprocessing): string[] {
  return [...new Set([...inputs.flatMap(input => input.fields), ...label.fields])]
}

/** Returns the encoder of the labels. If the data has none, it gives ignored labels, or zeros for regression. */
export function labelEncoderOf({ label }: Pick<Preprocessing, 'label'>): LabelEncoder {
  const settings = label.settings as LabelSettings
  if (label.fields.length > 0) return createLabelEncoder(label.fields, settings)
  const { kind, shape } = settings
  return (_, count) => {
    const sizes = [count, ...shape.map(Math.abs)]
    const data = kind === 'target' ? new Float32Array(sampleSize(sizes)) : new Int32Array(sampleSize(sizes)).fill(IGNORED_LABEL)
    return { labels: { data, shape: sizes }, bad: [] }
  }
}

/** Returns the columns with the class indices in the label field renumbered. */
export function mapClasses(columns: Columns, { label }: Preprocessing, classMap: number[] | undefined): Columns {
  const [field] = label.fields
  if (classMap === undefined || field === undefined) return columns
  const renumber = (index: number) => classMap[index] ?? index
  const values = Array.from(columns[field]!, value =>
    isArray(value) ? { ...value, data: Float64Array.from(value.data, renumber) } : renumber(value as number)
  )
  return { ...columns, [field]: values }
}

/** Applies a dataset's preprocessing in this thread. */
export class LocalEncoder implements BatchEncoder {
  readonly #inputs: { encoder: Encoder; names: string[] }[]
  readonly #labels: LabelEncoder

  private constructor(inputs: { encoder: Encoder; names: string[] }[], labels: LabelEncoder) {
    this.#inputs = inputs
    this.#labels = labels
  }

  static async create({ inputs, label, cleaning }: Preprocessing): Promise<LocalEncoder> {
    const encoders = inputs.map(async ({ encoding, name, settings }) => ({
      encoder: await encodingNamed(encoding).create(settings, cleaning),
      names: encodingNamed(encoding)
        .tensors(settings, name)
        .tensors.map(tensor => tensor.name)
    }))
    return new LocalEncoder(await Promise.all(encoders), labelEncoderOf({ label }))
  }

  async encode(columns: Columns, ids: Uint32Array, training?: TrainingPass): Promise<EncodedBatch> {
    const batch: EncodedBatch = { inputs: {}, ...this.#labels(columns, ids.length) }
    for (const { encoder, names } of this.#inputs) {
      const { tensors, bad } = await encoder.encode(columns, ids, training)
      for (const [i, name] of names.entries()) batch.inputs[name] = tensors[i]!
      batch.bad.push(...bad)
    }
    return batch
  }

  /** Returns the records that `encode` would reject. */
  async check(columns: Columns, ids: Uint32Array): Promise<BadRecord[]> {
    const found = [this.#labels(columns, ids.length).bad]
    for (const { encoder } of this.#inputs)
      found.push(await (encoder.check?.(columns, ids.length) ?? encoder.encode(columns, ids).then(r => r.bad)))
    return found.flat()
  }
}
