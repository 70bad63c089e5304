// The checks of a chaos run. Each returns a line for every violation.

/** One call of a counter's `add`, as its writer saw it. */
export interface Write {
  writer: string
  id: number
  started: number
  ended: number
  /** The counter's new value, if the write was acknowledged. */
  value?: number
  /** The name of the error otherwise. */
  error?: string
}

export interface CounterState {
  n: number
  applied: Record<string, [first: number, last: number][]>
}

/** The errors which promise that the call was not executed. */
const REFUSALS = new Set(['NoQuorumError', 'UnreachableError', 'NotDeliveredError', 'OverloadedError'])

export function isRefused({ error }: Write): boolean {
  return error !== undefined && REFUSALS.has(error)
}

/** Compares the writes to one counter with its final state. */
export function checkCounter(writes: Write[], { n, applied }: CounterState): string[] {
  const violations: string[] = []
  const nameOf = ({ writer, id }: Pick<Write, 'writer' | 'id'>) => `write ${id} of ${writer}`
  const stored = new Set<string>()
  for (const [writer, ranges] of Object.entries(applied)) {
    for (const [first, last] of ranges) {
      for (let id = first; id <= last; id++) {
        const name = nameOf({ writer, id })
        if (stored.has(name)) violations.push(`${name} was applied twice`)
        stored.add(name)
      }
    }
  }
  if (n !== stored.size) violations.push(`the counter is ${n} after ${stored.size} different writes`)
  for (const write of writes) {
    if (write.value !== undefined && !stored.has(nameOf(write))) violations.push(`${nameOf(write)} was acknowledged and is lost`)
    if (isRefused(write) && stored.has(nameOf(write))) violations.push(`${nameOf(write)} failed with ${write.error} but was applied`)
  }
  // The values put the writes in an order, which must agree with real time.
  let latest: Write | undefined
  const ordered = writes.filter(write => write.value !== undefined).sort((a, b) => a.value! - b.value!)
  for (const [i, write] of ordered.entries()) {
    if (write.value === ordered[i - 1]?.value) violations.push(`two writes were acknowledged with the value ${write.value}`)
    if (latest !== undefined && write.ended < latest.started) {
      violations.push(`${nameOf(latest)} began after ${nameOf(write)} had ended, but returned a smaller value`)
    }
    if (latest === undefined || write.started > latest.started) latest = write
  }
  return violations
}

/**
 * Compares the number of samples that a job reports with how often its model says that each one was applied.
 *
 * @param weights - the weights of the one-hot model, one per sample of an epoch
 */
export function checkSamples(weights: Float32Array, reported: number): string[] {
  const epochs = Math.floor(reported / weights.length)
  const ahead = reported % weights.length
  const count = (times: number) => weights.filter(weight => weight === times).length
  if (count(epochs + 1) === ahead && count(epochs) === weights.length - ahead) return []
  const found = [...new Set(weights)].slice(0, 10).map(times => `${count(times)} samples ${times} times`)
  return [`the job reports ${epochs} epochs and ${ahead} samples, but its model has seen ${found.join(', ')}`]
}
