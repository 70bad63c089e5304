import { OverloadedError } from '../../../common/index.ts'
import { applyPatch, type KeptState, mergePatches, type Patch, type Timers } from '../state/index.ts'
import { type Behaviour, type Durable, unsafe } from './activation-types.ts'
import type { Subscriptions } from './subscriptions.ts'

/** Bytes of events that wait for the state they rest on. */
export const MAX_EMITTED = 64 * 1024 * 1024

/** What surrounds a small one takes memory, too. */
export function eventSize(value: Uint8Array): number {
  return value.byteLength + 200
}

export interface OutboxInit {
  behaviour: Pick<Behaviour, 'patch'>
  timers: Timers
  subscriptions: Subscriptions
  /** The actor may not write any more. */
  lost(error: Error): void
}

/** What an actor has changed, its timers and what it has emitted: all is made safe together, and told only then. */
export class Outbox {
  /** Keeps the state of a fenced actor, once that is open. */
  durable: Durable | undefined
  /**
   * The state and timers as of the last finished turn. The node holds them, rather than the actor's code, so that they can be read while
   * a turn hangs, and so that a soft actor keeps them when it crashes or is killed.
   */
  #committed: KeptState | undefined
  readonly #init: OutboxInit
  #emitted: { event: string; value: Uint8Array }[] = []
  #bytes = 0
  /** What was given to be made safe last. */
  #latest: Promise<void> | undefined
  /** Settles when all changes are safe; undefined when they are. */
  unsafe: Promise<void> | undefined

  constructor(init: OutboxInit) {
    this.#init = init
  }

  /** Sets the state that later changes apply to. */
  open(stored: KeptState | undefined): void {
    this.#committed = copyOf(stored)
  }

  /** Returns a copy of the state and timers as of the last finished turn. */
  committed(): KeptState | undefined {
    return copyOf(this.#committed)
  }

  /** @throws OverloadedError when more waits than may */
  emit(event: string, value: Uint8Array): void {
    this.#bytes += eventSize(value)
    if (this.#bytes > MAX_EMITTED) throw new OverloadedError(`${event} is not emitted: more than ${MAX_EMITTED} bytes of events wait`)
    this.#emitted.push({ event, value })
  }

  /**
   * Makes safe all that there is since the last time, then tells subscribers of it.
   *
   * @param what - names it in the error
   * @param always - also when there is nothing: an answer still rests on what is kept, which may have another owner by now
   * @returns undefined when it is done already; rejects with what a caller is told that waits for it
   */
  keep(what: string, always = true): Promise<void> | undefined {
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
    const safe = this.durable.commit(patch)
    if (patch !== undefined) this.unsafe = safe
    this.#latest = safe.then(
      () => {
        if (this.unsafe === safe) this.unsafe = undefined
        publish()
      },
      error => {
        this.#init.lost(error)
        throw unsafe(what, error)
      }
    )
    this.#latest.catch(() => {})
    return this.#latest
  }

  /** Settles when everything that was passed to {@link keep} is safe. */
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

function copyOf(state: KeptState | undefined): KeptState | undefined {
  return state && { version: state.version, fields: new Map(state.fields) }
}
