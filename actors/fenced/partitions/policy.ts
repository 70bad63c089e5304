import type { Kind } from '../../activation/index.ts'
import { MAX_FENCED } from '../epochs.ts'
import type { PartitionContext } from './context.ts'
import { actorOf, isPartition, PARTITIONS, partitionOf } from './partition-core.ts'

/** The default of `partitionFrom`. A smaller mesh gains little from partitions. */
const PARTITION_FROM = 1000

/**
 * Decides which actors belong to partitions. Once a partition has begun, all of its actors stay in it permanently. Whether to begin one is
 * a local decision: nodes that disagree only redirect calls to each other until the partition's first epoch is known.
 */
export class Policy {
  readonly #context: PartitionContext
  readonly #begun = new Set<string>()
  /** The actor types of which some partition has begun. */
  readonly #types = new Set<string>()
  /** The number of ownership records of each actor type. */
  #counts = new Map<string, number>()

  constructor(context: PartitionContext) {
    this.#context = context
  }

  /** Notes that some node has at least promised the first epoch of a partition. */
  begin(partition: string): void {
    this.#begun.add(partition)
    this.#types.add(actorOf(partition))
  }

  /** Whether the actor's partition has begun. */
  hasBegun(name: string): boolean {
    return this.#types.has(actorOf(name)) && this.#begun.has(partitionOf(name))
  }

  /** Returns the partition of an actor, or undefined if the actor has or gets its own record. */
  partitionOf(name: string): string | undefined {
    const actor = actorOf(name)
    if (!this.#types.has(actor) && !this.#isNumerous(actor)) return undefined
    const kind = this.#context.kind(actor)
    if (kind?.fenced === false) return undefined
    const partition = partitionOf(name)
    return this.#begun.has(partition) || (kind !== undefined && canShareNode(kind) && this.#hasQuorum()) ? partition : undefined
  }

  /** Counts the records again. Call it periodically. */
  count(): void {
    this.#counts = new Map()
    for (const [name] of this.#context.epochs.entries()) {
      if (!isPartition(name)) this.#counts.set(actorOf(name), (this.#counts.get(actorOf(name)) ?? 0) + 1)
    }
  }

  #isNumerous(actor: string): boolean {
    const { epochs, partitionFrom = PARTITION_FROM } = this.#context
    if (epochs.size >= MAX_FENCED) return true
    return epochs.size >= partitionFrom && (this.#counts.get(actor) ?? 0) >= Math.min(partitionFrom, PARTITIONS)
  }

  #hasQuorum(): boolean {
    return this.#context.epochs.electorate.blockedBy().length === 0
  }
}

/** Whether the actors of a type can be placed in groups. The others are placed one by one, or are never passivated. */
function canShareNode({ definition: { needs, placement }, traits }: Kind): boolean {
  return !traits.runs && typeof placement !== 'object' && needs?.devices === undefined && needs?.memory === undefined
}
