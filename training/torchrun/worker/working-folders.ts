/** The leader's side of what the ranks write in their project. files/working does the work on each node. */
import type { LeaderCalls, Request, Writing } from './calls.ts'

/** Logs and other texts are saved this often, unless a snapshot is taken anyway. */
const TEXT_INTERVAL_MS = 10_000
/** After this long, the files that are complete are saved without one that stays open or keeps changing. */
const BUSY_TIMEOUT_MS = 30_000

type Call = <Method extends 'updateFiles' | 'saveFiles'>(
  node: number,
  method: Method,
  request: Request<Method>
) => Promise<ReturnType<LeaderCalls[Method]>>

export class WorkingFolders {
  /** What the latest {@link save} is doing. */
  progress = ''
  readonly #nodes: number[]
  readonly #call: Call
  #id = ''
  #savedAt = performance.now()
  #busySince: number | undefined

  constructor(nodes: number, call: Call) {
    this.#nodes = Array.from({ length: nodes }, (_, node) => node)
    this.#call = call
  }

  /** The latest snapshot. */
  get id(): string {
    return this.#id
  }

  /** Gives every node the newest snapshot that any of them knows of. */
  async restore(): Promise<void> {
    const known = await Promise.all(this.#nodes.map(node => this.#call(node, 'updateFiles', { discards: false })))
    this.#id =
      known
        .map(({ id }) => id)
        .sort()
        .at(-1) ?? ''
    await Promise.all(this.#nodes.map(node => this.#call(node, 'updateFiles', { id: this.#id, discards: true })))
  }

  /** Whether it is time for a snapshot, given what each node is doing. */
  isDue(writing: readonly Writing[]): boolean {
    const now = performance.now()
    this.#busySince = writing.includes('busy') ? (this.#busySince ?? now) : undefined
    if (this.#busySince !== undefined) return now - Math.max(this.#busySince, this.#savedAt) > BUSY_TIMEOUT_MS
    return writing.includes('done') || (writing.includes('text') && now - this.#savedAt > TEXT_INTERVAL_MS)
  }

  /** Takes a snapshot without the other nodes. */
  async saveFirstNode(): Promise<void> {
    this.#id = (await this.#call(0, 'saveFiles', { after: this.#id, isSettled: false })) ?? this.#id
  }

  /**
   * Lets each node add its changes, and then gives all nodes the result.
   *
   * @param isSettled - whether files that are still open count as complete
   * @param options.isRegular - whether no rank waits for it, so that the copies can give way to the ranks' own traffic
   * @param options.isLast - whether the job ends with this snapshot
   */
  async save(isSettled: boolean, { isRegular = false, isLast = false } = {}): Promise<void> {
    const inBackground = isRegular && this.#nodes.length > 1
    const before = this.#id
    try {
      for (const node of this.#nodes) {
        this.progress = `collecting the script's files: node ${node + 1} of ${this.#nodes.length}`
        this.#id = (await this.#call(node, 'saveFiles', { after: this.#id, isSettled, isLast, inBackground })) ?? this.#id
      }
      this.progress = "copying the script's files to all nodes"
      if (this.#id !== before)
        await Promise.all(this.#nodes.map(node => this.#call(node, 'updateFiles', { id: this.#id, discards: false, inBackground })))
    } finally {
      this.#savedAt = performance.now()
    }
  }
}
