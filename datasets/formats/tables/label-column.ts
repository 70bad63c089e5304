import type { IndexContext } from '../types.ts'

/** The names that a label column is recognized by, in order of preference. */
export const LABEL_NAMES = ['label', 'labels', 'target', 'class', 'cls', 'y']

/**
 * Returns whether a column is certain to be the label. A reader leaves out lists of strings unless they are, because no input takes them.
 *
 * @param names - the names of all columns
 */
export function isLabelColumn(name: string, names: string[], { options, columnHint }: IndexContext): boolean {
  if (options.has('label')) return options.all('label').includes(name)
  const candidates = names.filter(other => LABEL_NAMES.includes(other.toLowerCase()))
  return columnHint?.(name) !== undefined || (candidates.length === 1 && candidates[0] === name)
}
