/** A trainer receives at most this many replicas or partial means. */
const FAN_IN = 8

/** A trainer, and the others whose replicas it averages with its own. */
export interface Subtree {
  head: string
  rest: string[]
}

/** Divides the trainers whose replicas one trainer needs. List a node's trainers together, so that few heads share a node and its memory. */
export function subtreesOf(trainers: readonly string[]): Subtree[] {
  const { length } = trainers
  const count = length <= FAN_IN ? length : Math.min(FAN_IN, Math.ceil(length / FAN_IN))
  return Array.from({ length: count }, (_, i) => {
    const rest = trainers.slice(Math.floor((i * length) / count), Math.floor(((i + 1) * length) / count))
    const [head] = rest.splice(rest.length >> 1, 1)
    return { head, rest }
  })
}
