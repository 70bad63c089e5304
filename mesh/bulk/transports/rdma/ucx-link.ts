import { randomBytes } from 'node:crypto'
import { UnreachableError } from '../../../../common/index.ts'
import { createUcxNode, type RingsHandle, type UcxEvent, type UcxNode, type UcxOptions } from '../../../../native/index.ts'
import type { RingEvents, RingLink } from '../ring-link.ts'
import type { Rail } from './rails.ts'

export const TOKEN_BYTES = 16

/** One side's end of a rail: its link number on that side, and the token that the peer must present. */
export interface RailEnd {
  link: number
  token: Uint8Array
}

/** Owns a trainer's UCX thread and dispatches its events to the links. */
export class UcxHub {
  readonly node: UcxNode
  readonly #listeners = new Map<number, (event: UcxEvent, message: string) => void>()
  #lastLink = 0

  /** @throws GradmeshError if UCX is not installed */
  constructor(options: UcxOptions) {
    this.node = createUcxNode(options, (link, event, message) => this.#listeners.get(link)?.(event, message))
  }

  /** Allocates a rail end for {@link UcxNode.make} and subscribes `listener` to its events. */
  addEnd(listener: (event: UcxEvent, message: string) => void): RailEnd {
    this.#listeners.set(++this.#lastLink, listener)
    return { link: this.#lastLink, token: randomBytes(TOKEN_BYTES) }
  }

  release(link: number): void {
    this.#listeners.delete(link)
    this.node.release(link)
  }

  close(): void {
    this.node.close()
    // The closed node sends no more events, so the links are notified here.
    for (const notify of [...this.#listeners.values()]) notify('failed', 'rdma: this side closed the transport')
    this.#listeners.clear()
  }
}

/**
 * A pair of rings over one or more RDMA rails. Each rail is a link in the native addon with its own endpoint, token, probe and watchdog.
 * All rails share the rings, and each writes its stripe of the published data. If one rail fails, the whole link fails.
 */
export class UcxLink implements RingLink {
  /** Both are empty until `make`. */
  in = new Uint8Array(0)
  out = new Uint8Array(0)
  readonly #hub: UcxHub
  readonly #ends: RailEnd[] = []
  /** Resolves after `left` more `made` or `open` events. */
  #awaited: (PromiseWithResolvers<void> & { left: number }) | undefined
  #events: RingEvents | undefined
  #failure: Error | undefined

  constructor(hub: UcxHub) {
    this.#hub = hub
  }

  /** Registers the rings. @returns the details that the peer needs @throws UnreachableError */
  async make(ringBytes: number, rails: number): Promise<{ ends: RailEnd[]; address: bigint; key: Uint8Array }> {
    const { node } = this.#hub
    for (let i = 0; i < rails; i++) {
      const end = this.#hub.addEnd((event, message) => this.#onEvent(event, message))
      this.#ends.push(end)
      if (i === 0) node.make(end.link, ringBytes, end.token)
      else node.makeBeside(end.link, this.#first, end.token)
    }
    await this.#all()
    const { address, key, ...rings } = node.rings(this.#first)
    this.out = new Uint8Array(rings.out)
    this.in = new Uint8Array(rings.in)
    return { ends: [...this.#ends], address, key: new Uint8Array(key) }
  }

  /**
   * Opens the given rails and releases the unused ends.
   *
   * @param rails - if `to` is empty, the peer connects. If `from` is empty, the kernel chooses the source address.
   * @throws UnreachableError, or the error passed to {@link fail} in the meantime
   */
  async open(theirs: { ends: RailEnd[]; address: bigint; key: Uint8Array; port: number }, rails: Rail[]): Promise<void> {
    if (this.#failure) throw this.#failure
    for (const { link } of this.#ends.splice(rails.length)) this.#hub.release(link)
    const { ends, ...ring } = theirs
    for (const [rail, { link }] of this.#ends.entries()) {
      this.#hub.node.meet(link, { ...ends[rail]!, ...ring, ...rails[rail]!, rail, rails: rails.length })
    }
    await this.#all()
  }

  /** Marks the link as failed. Only the first error is reported. */
  fail(error: Error): void {
    if (this.#failure) return
    this.#failure = error
    this.#awaited?.reject(error)
    this.#events?.failed(error)
  }

  start(events: RingEvents): void {
    const earlier = this.#failure
    this.#events = events
    // The event is deferred, because the caller is still being constructed.
    queueMicrotask(() => (earlier ? this.#events?.failed(earlier) : this.#events?.moved()))
  }

  publish(head: number): void {
    for (const { link } of this.#ends) this.#hub.node.publish(link, head)
  }

  consume(position: number): void {
    this.#hub.node.consume(this.#first, position)
  }

  /** Returns the head of the rail that is furthest behind. */
  peerHead(): number {
    return this.#ends.map(({ link }) => this.#hub.node.peerHead(link)).reduce((a, b) => (((a - b) | 0) < 0 ? a : b))
  }

  peerConsumed(): number {
    return this.#hub.node.peerConsumed(this.#first)
  }

  starve(yes: boolean): void {
    this.#hub.node.starve(this.#first, yes)
  }

  lend(): RingsHandle {
    return this.#hub.node.lend(...this.#ends.map(({ link }) => link))
  }

  close(): void {
    this.#events = undefined
    for (const { link } of this.#ends) this.#hub.release(link)
  }

  get #first(): number {
    return this.#ends[0]!.link
  }

  /** Waits until every rail has confirmed the last request. */
  #all(): Promise<void> {
    this.#awaited = { ...Promise.withResolvers<void>(), left: this.#ends.length }
    return this.#awaited.promise
  }

  #onEvent(event: UcxEvent, message: string): void {
    if (event === 'failed') this.fail(new UnreachableError(message))
    else if (event === 'moved') this.#events?.moved()
    else if (--this.#awaited!.left === 0) this.#awaited!.resolve()
  }
}
