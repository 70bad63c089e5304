import { hash32, mix32 } from './random.ts'

const KEY_SEED = 0x5bd1e995

/**
 * Orders `names` for `key` by rendezvous (highest random weight) hashing. The order depends only on the arguments, so nodes with the same
 * view choose the same owner, and removing a name moves only the keys that it owned.
 *
 * @param weight - the positive relative weight of each name, 1 by default (Schindelhauer & Schomaker 2005)
 * @returns the names, owner first; ties are broken by name
 * @see Thaler & Ravishankar 1998
 */
export function rendezvousOrder(key: string, names: Iterable<string>, weight: (name: string) => number = () => 1): string[] {
  const keyHash = hash32(key, KEY_SEED)
  const scored = Array.from(names, name => ({ name, score: score(keyHash, name, weight(name)) }))
  scored.sort((a, b) => b.score - a.score || (a.name < b.name ? -1 : a.name > b.name ? 1 : 0))
  return scored.map(s => s.name)
}

/** The first name of {@link rendezvousOrder}, or undefined when there is none. */
export function rendezvousOwner(key: string, names: Iterable<string>, weight?: (name: string) => number): string | undefined {
  const keyHash = hash32(key, KEY_SEED)
  let owner: string | undefined
  let best = 0
  for (const name of names) {
    const own = score(keyHash, name, weight?.(name) ?? 1)
    if (owner === undefined || own > best || (own === best && name < owner)) {
      owner = name
      best = own
    }
  }
  return owner
}

function score(keyHash: number, name: string, weight: number): number {
  const high = mix32(hash32(name, keyHash) ^ keyHash)
  const low = hash32(name, ~keyHash)
  const uniform = (high + (low + 1) / 4294967297) / 4294967296
  return -weight / Math.log(uniform)
}
