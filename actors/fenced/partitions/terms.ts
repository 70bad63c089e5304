import { UnreachableError } from '../../../common/index.ts'
import type { PartitionContext } from './context.ts'
import type { PartitionStore } from './partition-store.ts'
import { Term } from './term.ts'

/** Claims and gives up the partitions of one node. Each partition has at most one such change in progress. */
export class Terms {
  readonly #context: PartitionContext
  readonly #store: PartitionStore
  readonly #terms = new Map<string, Term>()
  readonly #changes = new Map<string, Promise<void>>()
  #closed = false

  constructor(context: PartitionContext, store: PartitionStore) {
    this.#context = context
    this.#store = store
  }

  get(partition: string): Term | undefined {
    return this.#terms.get(partition)
  }

  /**
   * Returns a term in which actors may start, and claims the partition if there is none.
   *
   * @param check - called before a claim; it throws if the partition does not belong on this node
   * @throws Elsewhere, NoQuorumError
   */
  async acquire(partition: string, check: () => void): Promise<Term> {
    for (;;) {
      if (this.#closed) throw new UnreachableError('this node is stopping')
      const term = this.#terms.get(partition)
      if (term?.accepting === true) return term
      if (!this.#changes.has(partition)) check()
      await (this.#changes.get(partition) ?? this.#change(partition, () => this.#claim(partition, false)))
    }
  }

  /** Starts an epoch with other voters. It does nothing while another change is in progress. */
  async changeVoters(partition: string): Promise<void> {
    await (this.#changes.get(partition) ?? this.#change(partition, () => this.#claim(partition, true)))
  }

  /** Passivates the partition's actors and lets another node claim it. */
  async giveUp(partition: string): Promise<void> {
    // The caller of the earlier change receives its error.
    while (this.#changes.has(partition)) await this.#changes.get(partition)?.catch(() => {})
    await this.#change(partition, async () => this.#context.epochs.giveUp(partition))
  }

  /** Stops the partition's actors on this node with `error`. */
  end(partition: string, error: Error): void {
    const term = this.#terms.get(partition)
    this.#terms.delete(partition)
    term?.end(error)
  }

  close(): void {
    this.#closed = true
    for (const partition of [...this.#terms.keys()]) this.end(partition, new UnreachableError('this node is stopping'))
  }

  /** Hands over the current term, and then runs `next`. */
  #change(partition: string, next: () => Promise<void>): Promise<void> {
    const run = async () => {
      await this.#terms.get(partition)?.handOver()
      this.#terms.delete(partition)
      if (!this.#closed) await next()
    }
    const change = run().finally(() => this.#changes.delete(partition))
    this.#changes.set(partition, change)
    return change
  }

  async #claim(partition: string, changeVoters: boolean): Promise<void> {
    const { epochs, replicas } = this.#context
    const { epoch } = await epochs.claim(partition, replicas(partition), false, { changeVoters })
    if (epochs.get(partition)?.epoch === epoch) this.#terms.set(partition, new Term(this.#context, this.#store, partition, epoch))
  }
}
