import type { Emitter } from './emitter.ts'
import type { GraphNode } from './types.ts'

/**
 * A point in a training step at which the ranks combine a float32 vector: the value `local` of each rank gives the value `global`, which
 * has the same shape. In the graph it is an Identity, which is right for a single rank.
 *
 * - `sum`: the vectors are added.
 * - `moments`: a vector lists the mean of each channel, then the biased variance of each channel, and then the number of values per
 *   channel. The result is the same list for the values of all ranks.
 */
export interface Exchange {
  kind: 'moments' | 'sum'
  local: string
  global: string
}

const KINDS = ['moments', 'sum'] as const

/** Emits an exchange of the vector `local`, and returns the name of the result. */
export function emitExchange(e: Emitter, kind: Exchange['kind'], local: string): string {
  const global = e.fresh('Global')
  e.push({ op: 'Identity', domain: '', name: `gradmesh.exchange.${kind}/${global}`, inputs: [local], outputs: [global], attributes: {} })
  return global
}

/** Returns the exchange that a node stands for, if any. A pass over a training graph must keep such a node, and keep it in float32. */
export function exchangeOf({ name, inputs, outputs }: GraphNode): Exchange | undefined {
  const kind = KINDS.find(kind => name.startsWith(`gradmesh.exchange.${kind}/`))
  return kind && { kind, local: inputs[0], global: outputs[0] }
}
