// Merges sorted lists that arrive in pages.

/** A part of a sorted list. It has every item up to the address `end`, or all remaining items if that is undefined. */
export interface Page<T> {
  items: T[]
  end: string | undefined
}

/** Orders strings by their UTF-8 bytes, as a node's database does. */
export function compareUtf8(a: string, b: string): number {
  const length = Math.min(a.length, b.length)
  for (let i = 0; i < length; i++) if (a.charCodeAt(i) !== b.charCodeAt(i)) return a.codePointAt(i)! - b.codePointAt(i)!
  return a.length - b.length
}

/**
 * Merges pages of several lists, as far as all of them are complete, and removes the merged items from the pages.
 *
 * @param prefer - whether an item replaces an earlier one with the same address
 */
export function mergePages<T extends { address: string }>(pages: readonly Page<T>[], prefer: (item: T, earlier: T) => boolean): Page<T> {
  const [end] = pages.flatMap(page => page.end ?? []).sort(compareUtf8)
  const merged = new Map<string, T>()
  for (const { items } of pages) {
    const beyond = end === undefined ? -1 : items.findIndex(item => compareUtf8(item.address, end) > 0)
    for (const item of items.splice(0, beyond < 0 ? items.length : beyond)) {
      const earlier = merged.get(item.address)
      if (earlier === undefined || prefer(item, earlier)) merged.set(item.address, item)
    }
  }
  return { items: [...merged.values()].sort((a, b) => compareUtf8(a.address, b.address)), end }
}

/** Returns the first `limit` of these addresses in sorted order, without holding many more than that. */
export function firstSorted(addresses: Iterable<string>, limit: number): string[] {
  let first: string[] = []
  let last: string | undefined
  for (const address of addresses) {
    if (last !== undefined && compareUtf8(address, last) > 0) continue
    if (first.push(address) < 2 * limit) continue
    first = first.sort(compareUtf8).slice(0, limit)
    last = first.at(-1)
  }
  return first.sort(compareUtf8).slice(0, limit)
}
