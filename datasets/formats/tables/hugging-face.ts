// Reads the description of columns that the Hugging Face `datasets` library stores in Parquet and Arrow files.
import { parseJson } from '../../../common/index.ts'
import type { Field } from '../types.ts'

/** The description of a column. Structs and lists nest these. */
export type Feature = { _type?: unknown; names?: unknown; feature?: Feature } & Record<string, unknown>

/**
 * Returns the features by the names of their columns.
 *
 * @param json - the value of the key `huggingface` in the file's metadata
 * @throws Error if it is not JSON
 */
export function huggingFaceFeatures(json: string | undefined): Feature | undefined {
  return json === undefined ? undefined : parseJson(json)?.info?.features
}

/** Returns the feature of the innermost items of a list, and any other feature as it is. */
export function itemFeature(described: Feature | undefined): Feature | undefined {
  let feature = described
  while (feature?.feature || Array.isArray(feature)) feature = Array.isArray(feature) ? feature[0] : feature.feature
  return feature
}

export function classesOf(feature: Feature | undefined): Pick<Field, 'classes'> {
  const names = feature?._type === 'ClassLabel' ? feature.names : undefined
  return Array.isArray(names) && names.length > 0 ? { classes: { count: names.length, names: names.map(String) } } : {}
}

/** Returns the type of a column of binary values. */
export function binaryType(feature: Feature | undefined): Pick<Field, 'type' | 'isDeclaredSound'> {
  if (feature?._type === 'Audio') return { type: 'audio', isDeclaredSound: true }
  return { type: feature?._type === 'Image' ? 'image' : 'bytes' }
}
