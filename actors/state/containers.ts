// Operations on one level of the objects that a state may contain: plain objects, arrays, maps, sets, dates and typed arrays.
// The checks of `node:util` also recognize objects of another realm, such as a test runner's.
import { isDate, isMap, isSet, isTypedArray } from 'node:util/types'
import { isPlain } from '../values.ts'

type Equal = (a: unknown, b: unknown) => boolean

/** Returns the values that an object holds. Those of a map are its keys and its values, alternating. */
export function itemsOf(object: object): readonly unknown[] {
  if (Array.isArray(object)) return object
  if (isPlain(object)) return Object.keys(object).map(name => object[name])
  if (isSet(object)) return [...object]
  const items: unknown[] = []
  if (isMap(object)) object.forEach((item, key) => void items.push(key, item))
  return items
}

/** Returns a new object like `object` that holds `items`, which are in the order of {@link itemsOf}. */
export function withItems(object: object, items: readonly unknown[]): object {
  if (Array.isArray(object)) return [...items]
  if (isPlain(object)) {
    const copy = Object.fromEntries(Object.keys(object).map((name, i) => [name, items[i]]))
    return Object.getPrototypeOf(object) === null ? Object.setPrototypeOf(copy, null) : copy
  }
  if (isSet(object)) return new Set(items)
  if (isDate(object)) return new Date(object)
  // A Buffer's own `slice` does not copy.
  if (isTypedArray(object)) return Uint8Array.prototype.slice.call(object)
  if (!isMap(object)) return object
  const map = new Map<unknown, unknown>()
  for (let i = 0; i < items.length; i += 2) map.set(items[i], items[i + 1])
  return map
}

export function shallowCopy(object: object): object {
  return withItems(object, itemsOf(object))
}

export function deepCopy(value: unknown): unknown {
  return isObject(value) ? withItems(value, itemsOf(value).map(deepCopy)) : value
}

export function sameItems(a: readonly unknown[], b: readonly unknown[], equal?: Equal): boolean {
  if (a.length !== b.length) return false
  for (let i = 0; i < a.length; i++) if (!Object.is(a[i], b[i]) && equal?.(a[i], b[i]) !== true) return false
  return true
}

/** Whether two objects are of one kind and hold the same values in the same order. @param equal - compares values that are not identical */
export function sameContents(a: object, b: object, equal?: Equal): boolean {
  if (Array.isArray(a)) return Array.isArray(b) && sameItems(a, b, equal)
  if (isPlain(a)) return isPlain(b) && sameProperties(a, b, equal)
  if (isDate(a)) return isDate(b) && a.getTime() === b.getTime()
  if (isSet(a)) return isSet(b) && sameItems([...a], [...b], equal)
  if (isMap(a)) return isMap(b) && sameItems([...a.keys()], [...b.keys()], equal) && sameItems([...a.values()], [...b.values()], equal)
  if (!isTypedArray(a) || !isTypedArray(b) || a.constructor !== b.constructor || a.length !== b.length) return false
  return Buffer.compare(bytesOf(a), bytesOf(b)) === 0
}

function sameProperties(a: Record<string, unknown>, b: Record<string, unknown>, equal: Equal = Object.is): boolean {
  const names = Object.keys(b)
  let count = 0
  for (const name in a) if (name !== names[count++] || !equal(a[name], b[name])) return false
  return count === names.length
}

/** Whether two values are deeply equal, including the order of their keys. */
export function sameValue(a: unknown, b: unknown): boolean {
  return Object.is(a, b) || (isObject(a) && isObject(b) && sameContents(a, b, sameValue))
}

/** Makes `target` hold what `source` holds. They must be different objects of one kind. @throws TypeError if `target` cannot change */
export function replaceContents(target: object, source: object): void {
  if (Array.isArray(target)) {
    const items = source as unknown[]
    target.length = Math.min(target.length, items.length)
    for (let i = 0; i < items.length; i++) target[i] = items[i]
  } else if (isMap(target)) {
    const map = target as Map<unknown, unknown>
    map.clear()
    for (const [key, item] of source as typeof map) map.set(key, item)
  } else if (isSet(target)) {
    const set = target as Set<unknown>
    set.clear()
    for (const item of source as typeof set) set.add(item)
  } else if (isDate(target)) target.setTime((source as Date).getTime())
  else if (isTypedArray(target)) bytesOf(target).set(bytesOf(source as ArrayBufferView))
  else {
    const [before, after] = [Object.keys(target), Object.keys(source)]
    const firstMoved = before.findIndex((name, i) => name !== after[i])
    if (firstMoved >= 0) for (const name of before.slice(firstMoved)) delete (target as Record<string, unknown>)[name]
    // An assignment would treat the key `__proto__` specially.
    Object.defineProperties(target, Object.getOwnPropertyDescriptors(source))
  }
}

export function isObject(value: unknown): value is object {
  return typeof value === 'object' && value !== null
}

function bytesOf(view: ArrayBufferView): Uint8Array {
  return new Uint8Array(view.buffer, view.byteOffset, view.byteLength)
}
