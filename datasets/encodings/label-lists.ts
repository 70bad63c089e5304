// Turns lists of class labels into rows with a 1 for each listed class.
import { quote } from '../formats/tables/common.ts'
import type { Value } from '../formats/types.ts'
import type { Tensor } from '../types.ts'
import { isArray } from './array.ts'
import { cleanText, isMissing, textFinder } from './cleaning.ts'
import type { BadRecord } from './types.ts'

/** An item of a list as Python or NumPy prints it. */
const ITEM = /'([^']*)'|"([^"]*)"|[^\s,'"]+/g

/** Returns whether a value is a text such as `["a", "b"]` or `[1, 2]`. */
export function isListText(value: Value): boolean {
  return typeof value === 'string' && /^\s*\[.*\]\s*$/s.test(value)
}

/**
 * Returns the class indices or names in an array, in a text with brackets, or in a text such as `a, b` or `a|b`. It returns undefined if
 * the value is missing.
 */
export function labelsIn(value: Value): (number | string)[] | undefined {
  if (isMissing(value)) return undefined
  if (isArray(value)) return Array.from(value.data)
  const items = isListText(value) ? itemsOf((value as string).trim()) : String(value).split(/[,;|]/)
  return items.map(cleanText).flatMap((item): (number | string)[] => (item === '' ? [] : [/^-?\d+$/.test(item) ? Number(item) : item]))
}

function itemsOf(list: string): string[] {
  try {
    return (JSON.parse(list) as unknown[]).map(String)
  } catch {
    return Array.from(list.slice(1, -1).matchAll(ITEM), ([item, single, double]) => single ?? double ?? item)
  }
}

/** Returns a function that encodes `count` lists as a float32 tensor of the shape `[count, classes]`. */
export function labelListEncoder(classes: number, names: string[] = [], byName = false) {
  const findName = textFinder(names)
  return (values: ArrayLike<Value>, count: number): { labels: Tensor; bad: BadRecord[] } => {
    const data = new Float32Array(count * classes)
    const bad: BadRecord[] = []
    for (let index = 0; index < count; index++) {
      const labels = labelsIn(values[index])
      if (labels === undefined) bad.push({ index, reason: 'the list of labels is missing' })
      for (const label of labels ?? []) {
        const position = (byName || typeof label === 'string' ? findName(label) : label) ?? -1
        if (Number.isInteger(position) && position >= 0 && position < classes) data[index * classes + position] = 1
        else bad.push({ index, reason: `the label ${quote(String(label))} is not one of the ${classes} classes` })
      }
    }
    return { labels: { data, shape: [count, classes] }, bad }
  }
}
