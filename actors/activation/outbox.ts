import { OutcomeUnknownError, OverloadedError } from '../../common/index.ts'
import { applyPatch, mergePatches, type Patch, type PersistentState, type Timers } from '../state/index.ts'
import type { Behaviour, Durable } from './activation-types.ts'
import { eventSize, MAX_EMITTED_BYTES } from './context.ts'
import type { Subscriptions } from './subscriptions.ts'

export interface OutboxInit {
  behaviour: Pick<Behaviour, 'patch'>
  timers: Timers
  subscriptions: Subscriptions
  /** Called when a commit fails, which means that the actor may no longer write. */
  lost(error: Error): void
}

/** Collects an actor's state changes, timer changes and events. It makes the changes durable together, and then publishes the events. */
export class Outbox {
  /** Replicates the state of a fenced actor. It is set once the activation is open. */
  durable: Durable | undefined
  /**
   * The state and timers as of the last finished turn. The node holds them, rather than the actor's code, so that they can be read while
   * a turn hangs, and so that a soft actor keeps them when it crashes or is killed.
   */
  #committed: PersistentState | undefined
  readonly #init: OutboxInit
  #emitted: { event: string; value: Uint8Array }[] = []
  #bytes = 0
  /** The most recent flush. */
  #latest: Promise<void> | undefined
  /** Settles when all changes are durable, or is undefined if they already are. */
  pendingCommit: Promise<void> | undefined

  constructor(init: OutboxInit) {
    this.#init = init
  }

  /** Sets the state that later changes apply to. */
  open(stored: PersistentState | undefined): void {
    this.#committed = copyOf(stored)
  }

  /** Returns a copy of the state and timers as of the last finished turn. */
  committed(): PersistentState | undefined {
    return copyOf(this.#committed)
  }

  /** @throws OverloadedError if the pending events exceed the limit */
  emit(event: string, value: Uint8Array): void {
    this.#bytes += eventSize(value)
    if (this.#bytes > MAX_EMITTED_BYTES)
      throw new OverloadedError(`cannot emit ${event}: more than ${MAX_EMITTED_BYTES} bytes of events are pending`)
    this.#emitted.push({ event, value })
  }

  /**
   * Makes all changes since the last flush durable, and then publishes the pending events.
   *
   * @param what - names the turn in the error
   * @param always - commit even without changes. A reply depends on the state, and another node may own the actor by now
   * @returns undefined if there is nothing to wait for, or else a promise that rejects with the error for the turn's caller
   */
  flush(what: string, always = true): Promise<void> | undefined {
    const patch = this.#patch()
    if (patch !== undefined) {
      this.#committed ??= { version: patch.version, fields: new Map() }
      applyPatch(this.#committed, patch)
    }
    const emitted = this.#emitted
    if (emitted.length > 0) this.#emitted = []
    this.#bytes = 0
    const publish = () => {
      for (const { event, value } of emitted) this.#init.subscriptions.publish(event, value)
    }
    if (this.durable === undefined) {
      publish()
      return undefined
    }
    if (!always && patch === undefined && emitted.length === 0) return undefined
    const committed = this.durable.commit(patch)
    if (patch !== undefined) this.pendingCommit = committed
    this.#latest = committed.then(
      () => {
        if (this.pendingCommit === committed) this.pendingCommit = undefined
        publish()
      },
      error => {
        this.#init.lost(error)
        // The outcome is unknown even if the state did not change, because the turn may have had external effects.
        throw new OutcomeUnknownError(`${what} was executed, but it is not known whether its changes were saved: ${error.message}`)
      }
    )
    // `lost` has reported the error, and some callers do not wait for the result.
    this.#latest.catch(() => {})
    return this.#latest
  }

  /** Settles when every {@link flush} so far is durable. */
  async settled(): Promise<void> {
    await this.#latest
  }

  #patch(): Patch | undefined {
    const patch = this.#init.behaviour.patch()
    const timers = this.#init.timers.patch()
    if (timers === undefined) return patch
    // Every patch sets the version of the whole state, so a change of timers alone must repeat the current one.
    return mergePatches(patch, { ...timers, version: patch?.version ?? this.#committed?.version ?? 1 })
  }
}

function copyOf(state: PersistentState | undefined): PersistentState | undefined {
  return state && { version: state.version, fields: new Map(state.fields) }
}
