// Derives the rules by which the cells of a table are read, for a new model or from the description of a trained one.
import type { TableSettings } from '../encodings/table.ts'
import { decimalOption, missingWords } from '../formats/tables/cells.ts'
import type { Field } from '../formats/types.ts'
import { UriOptions } from '../options.ts'
import type { Cleaning, ModelDescription, Preprocessing } from '../types.ts'
import { parseUri } from '../uri.ts'

/** Returns the rules for training data with these fields. */
export function planCleaning(fields: Field[], options: UriOptions): Cleaning {
  const decimal = decimalOption(options)
  const columns = fields.flatMap(({ name, hasDecimalComma, classes, type }): Cleaning['columns'] => {
    if (hasDecimalComma && decimal === undefined) return [{ name, decimal: ',' }]
    return type === 'number' && classes?.names !== undefined ? [{ name, classNames: classes.names }] : []
  })
  return { missing: missingWords(options), ...(decimal && { decimal }), columns }
}

/** Returns the rules of a model. A description of release 0.2.0 has none, so they follow from the options of its training data. */
export function cleaningOf({ preprocessing, data }: ModelDescription): Cleaning {
  return preprocessing.cleaning ?? planCleaning([], new UriOptions(parseUri(data).options, data))
}

/**
 * Returns a model's rules for new data, whose options replace them.
 *
 * @param inputs - the model's inputs with the names of the new data's columns
 */
export function adaptCleaning(description: ModelDescription, inputs: Preprocessing['inputs'], options: UriOptions): Cleaning {
  const stored = cleaningOf(description)
  const [before, after] = [description.preprocessing.inputs, inputs].map(list => tableColumns(list).map(column => column.name))
  const newNames = new Map(before.map((name, i) => [name, after[i]]))
  const given = decimalOption(options)
  const decimal = given ?? stored.decimal
  return {
    missing: options.has('na') ? missingWords(options) : stored.missing,
    ...(decimal && { decimal }),
    columns: stored.columns.map(column => ({ ...column, name: newNames.get(column.name) ?? column.name, decimal: given ?? column.decimal }))
  }
}

/** Returns the columns of all inputs that have the table encoding. */
export function tableColumns(inputs: Preprocessing['inputs']): TableSettings['columns'] {
  return inputs.flatMap(({ encoding, settings }) => (encoding === 'table' ? (settings as TableSettings).columns : []))
}
