// Reads what pandas says about its columns in the metadata of Parquet and Arrow files.
import { z } from 'zod'
import type { Field } from '../types.ts'

const metadataSchema = z.object({
  /** An index is the name of a stored column, or an object that describes a range. */
  index_columns: z.array(z.unknown()),
  columns: z.array(z.object({ field_name: z.unknown().optional(), pandas_type: z.unknown().optional() }))
})

/**
 * Marks the fields that pandas stored as its row index or as a categorical column.
 *
 * @param json - the value of the key `pandas` in the file's metadata
 * @throws Error if it is not JSON
 */
export function markPandasFields(fields: Field[], json: string | undefined): void {
  const metadata = json === undefined ? undefined : metadataSchema.safeParse(JSON.parse(json)).data
  if (metadata === undefined) return
  const categorical = new Set(metadata.columns.filter(column => column.pandas_type === 'categorical').map(column => column.field_name))
  for (const field of fields) {
    if (metadata.index_columns.includes(field.name)) field.isIndex = true
    if (categorical.has(field.name)) field.isCategorical = true
  }
}
