/** Decides how much of a chain the next snapshot builds on. It copies what is still needed of the rest. */

/** A node can offer only a few hundred files of a job. */
export const MAX_CHAIN_LENGTH = 128
/** A new archive takes in those at the end of the chain while they hold less than this, so that logs do not lengthen the chain. */
const MAX_MERGED_BYTES = 2 ** 19

/** What the next snapshot needs of an archive and its objects. */
export interface Usage {
  /** The bytes that it would have to copy. An object only gets another name. */
  liveBytes: number
  deadBytes: number
  hasLiveObjects: boolean
}

export function lengthToKeep(chain: readonly Usage[]): number {
  let length = chain.length
  // A copy must free more than it costs, so all copies together take no more than the script's own writes.
  for (let i = length - 1, gain = 0, best = 0; i >= 0; i--) {
    gain += chain[i]!.deadBytes - chain[i]!.liveBytes
    if (gain > best) [length, best] = [i, gain]
  }
  for (let merged = 0; length > 0; length--) {
    const { liveBytes, hasLiveObjects } = chain[length - 1]!
    merged += liveBytes
    if (hasLiveObjects || merged > MAX_MERGED_BYTES) break
  }
  if (length < MAX_CHAIN_LENGTH) return length
  // Archives merge with those of their own size, so the start of a long log is copied only each time that the log has grown by half.
  let merged = chain[--length]!.liveBytes + chain[--length]!.liveBytes
  while (length > 0 && chain[length - 1]!.liveBytes <= 2 * merged) merged += chain[--length]!.liveBytes
  return length
}
