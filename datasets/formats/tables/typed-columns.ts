// What Parquet and Arrow have in common: their files state the type of each column.
import { MalformedError } from '../../../common/index.ts'
import { printable } from '../../options.ts'
import type { FileEntry } from '../../storage/types.ts'
import type { Field, IndexContext } from '../types.ts'

export const MAX_ROWS = 2 ** 32 - 1

/** Matches columns by name. A column may have different numeric types in different files. */
export function mergeFields(files: { entry: FileEntry; fields: Field[] }[]): Field[] {
  const merged = new Map<string, { field: Field; source: string }>()
  for (const { entry, fields } of files) {
    for (const field of fields) {
      const { name } = field
      const known = merged.get(name) ?? { field: { ...field }, source: entry.displayName }
      merged.set(name, known)
      const conflict = (first: string, second: string) =>
        new MalformedError(
          `column '${printable(name)}' has ${first} in ${known.source} but ${second} in ${entry.displayName}; ` +
            'write the files with one schema, or select matching files with a glob pattern'
        )
      const kind = ({ type, shape }: Field) =>
        shape ? `${shape.length}-dimensional arrays` : type === 'image' || type === 'bytes' ? 'bytes' : `${type}s`
      if (kind(field) !== kind(known.field)) throw conflict(kind(known.field), kind(field))
      const [before, now] = [known.field, field].map(({ classes }) => classes && `the classes ${printable(JSON.stringify(classes.names))}`)
      if (before && now && String(known.field.classes?.names) !== String(field.classes?.names)) throw conflict(before, now)
      if (field.classes) known.field.classes = field.classes
      if (field.elements !== known.field.elements)
        known.field.elements = [field, known.field].some(f => f.elements === 'float') ? 'float' : 'integer'
    }
  }
  return [...merged.values()].map(({ field }) => field)
}

/** Returns the columns that a trained model needs, but that hold only nulls and so have no type. That is common in a few rows. */
export function neededEmptyFields(stored: string[], typed: Field[], { columnHint }: IndexContext): Field[] {
  const names = new Set(stored)
  for (const { name } of typed) names.delete(name)
  return [...names].filter(name => columnHint?.(name) !== undefined).map(name => ({ name, type: 'string' }))
}

export function isImage(bytes: Uint8Array): boolean {
  const start = Buffer.from(bytes.subarray(0, 12)).toString('hex')
  // These are the signatures of JPEG, PNG, GIF, WebP, TIFF, BMP and AVIF.
  return /^(ffd8ff|89504e47|47494638|52494646.{8}57454250|49492a00|4d4d002a|424d.{8}00000000|.{8}6674797061766966)/.test(start)
}
