import { randomBytes } from 'node:crypto'
import { UnreachableError } from '../../../../common/index.ts'
import { createUcxNode, type UcxEvent, type UcxNode, type UcxOptions } from '../../../../native/index.ts'
import type { RingEvents, RingLink } from '../ring-link.ts'
import type { Rail } from './rails.ts'

export const TOKEN_BYTES = 16

/** One side's end of a rail: its number there, and what the other side has to show. */
export interface RailEnd {
  link: number
  token: Uint8Array
}

/** A trainer's thread of UCX, and who hears of what happens to each of its links. */
export class UcxHub {
  readonly node: UcxNode
  readonly #listeners = new Map<number, (event: UcxEvent, message: string) => void>()
  #lastLink = 0

  /** @throws GradmeshError when UCX is absent */
  constructor(options: UcxOptions) {
    this.node = createUcxNode(options, (link, event, message) => this.#listeners.get(link)?.(event, message))
  }

  /** A new end, for {@link UcxNode.make}. */
  enter(listener: (event: UcxEvent, message: string) => void): RailEnd {
    this.#listeners.set(++this.#lastLink, listener)
    return { link: this.#lastLink, token: randomBytes(TOKEN_BYTES) }
  }

  release(link: number): void {
    this.#listeners.delete(link)
    this.node.release(link)
  }

  close(): void {
    this.node.close()
    // nobody else will tell them
    for (const tell of [...this.#listeners.values()]) tell('failed', 'rdma: this side has closed it')
    this.#listeners.clear()
  }
}

/**
 * Two rings over one or more rails. Each rail is a link of the native layer, with an endpoint, a token, a probe and a watchdog of its own; all have
 * the same rings, and each puts its stripe of whatever is published. When one fails, all have.
 */
export class UcxLink implements RingLink {
  /** Both are empty until `make`. */
  in = new Uint8Array(0)
  out = new Uint8Array(0)
  readonly #hub: UcxHub
  readonly #ends: RailEnd[] = []
  /** Who waits for so many more events `made`, or `open`. */
  #awaited: (PromiseWithResolvers<void> & { left: number }) | undefined
  #events: RingEvents | undefined
  #failure: Error | undefined

  constructor(hub: UcxHub) {
    this.#hub = hub
  }

  /** Registers the rings. @returns what the other side must know of them @throws UnreachableError */
  async make(ringBytes: number, rails: number): Promise<{ ends: RailEnd[]; address: bigint; key: Uint8Array }> {
    const { node } = this.#hub
    for (let i = 0; i < rails; i++) {
      const end = this.#hub.enter((event, message) => this.#told(event, message))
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
   * Opens as many rails as are given, and lets go of the ends that are left over.
   *
   * @param rails - with an empty `to`, the other side connects; with an empty `from`, the system chooses
   * @throws UnreachableError, or what {@link fail} was given meanwhile
   */
  async open(theirs: { ends: RailEnd[]; address: bigint; key: Uint8Array; port: number }, rails: Rail[]): Promise<void> {
    if (this.#failure) throw this.#failure
    for (const { link } of this.#ends.splice(rails.length)) this.#hub.release(link)
    const { ends, ...landing } = theirs
    for (const [rail, { link }] of this.#ends.entries()) {
      this.#hub.node.meet(link, { ...ends[rail]!, ...landing, ...rails[rail]!, rail, rails: rails.length })
    }
    await this.#all()
  }

  /** It is of no use any more; the first reason counts. */
  fail(error: Error): void {
    if (this.#failure) return
    this.#failure = error
    this.#awaited?.reject(error)
    this.#events?.failed(error)
  }

  start(events: RingEvents): void {
    const earlier = this.#failure
    this.#events = events
    // later: nobody expects an event in the middle of starting
    queueMicrotask(() => (earlier ? this.#events?.failed(earlier) : this.#events?.moved()))
  }

  publish(head: number): void {
    for (const { link } of this.#ends) this.#hub.node.publish(link, head)
  }

  consume(position: number): void {
    this.#hub.node.consume(this.#first, position)
  }

  /** That of the rail which is furthest behind. */
  peerHead(): number {
    return this.#ends.map(({ link }) => this.#hub.node.peerHead(link)).reduce((a, b) => (((a - b) | 0) < 0 ? a : b))
  }

  peerConsumed(): number {
    return this.#hub.node.peerConsumed(this.#first)
  }

  starve(yes: boolean): void {
    this.#hub.node.starve(this.#first, yes)
  }

  close(): void {
    this.#events = undefined
    for (const { link } of this.#ends) this.#hub.release(link)
  }

  get #first(): number {
    return this.#ends[0]!.link
  }

  /** Until every rail has told of what it was asked for. */
  #all(): Promise<void> {
    this.#awaited = { ...Promise.withResolvers<void>(), left: this.#ends.length }
    return this.#awaited.promise
  }

  #told(event: UcxEvent, message: string): void {
    if (event === 'failed') this.fail(new UnreachableError(message))
    else if (event === 'moved') this.#events?.moved()
    else if (--this.#awaited!.left === 0) this.#awaited!.resolve()
  }
}
