import type { Rng } from '../../common/index.ts'

/** The behaviour of the links. Times are in ms and probabilities are in [0, 1]. */
export interface NetworkSettings {
  minDelay: number
  /** Mean of the exponential part of the delay, added to minDelay. */
  meanDelay: number
  /** The probability that a message is lost. It is 0 for links like TCP. */
  loss: number
  /** The probability that a message arrives twice. */
  duplicate: number
  /** The probability that a message is exempt from ordering. All other messages arrive in order. */
  reorder: number
}

/** A local network with connections like TCP: nothing is lost or out of order. */
export const defaultNetwork: Readonly<NetworkSettings> = { minDelay: 0.1, meanDelay: 0.5, loss: 0, duplicate: 0, reorder: 0 }

interface Link {
  random: Rng
  /** The arrival time of the last ordered message. */
  last: number
  /** Messages held while the link is clogged. */
  held: ((now: number) => void)[] | undefined
}

/** Directed links between named nodes. Each link has its own random generator. */
export class Network {
  settings: NetworkSettings
  readonly #random: Rng
  readonly #links = new Map<string, Link>()
  readonly #cut = new Set<string>()
  /** Links between any two of these nodes do not lose, duplicate or reorder messages. */
  #repaired: ReadonlySet<string> = new Set()

  constructor(settings: NetworkSettings, random: Rng) {
    this.settings = settings
    this.#random = random
  }

  /**
   * Sends a message, which arrives zero, one or two times. A clogged link holds it until the link is repaired.
   *
   * @param deliver - called with the time of each arrival
   */
  send(from: string, to: string, now: number, deliver: (at: number) => void): void {
    const link = this.#link(from, to)
    const { loss, duplicate } = this.#settingsOf(from, to)
    const { random } = link
    // These numbers are drawn even if the link is cut, so that runs of one seed with different faults stay comparable.
    const lost = random.float() < loss
    const copies = random.float() < duplicate ? 2 : 1
    if (lost || this.isCut(from, to)) return
    if (link.held !== undefined) {
      link.held.push(time => deliver(this.#arrival(link, time, this.#settingsOf(from, to))))
      return
    }
    for (let i = 0; i < copies; i++) deliver(this.#arrival(link, now, this.#settingsOf(from, to)))
  }

  #settingsOf(from: string, to: string): NetworkSettings {
    const reliable = this.#repaired.has(from) && this.#repaired.has(to)
    return reliable ? { ...this.settings, loss: 0, duplicate: 0, reorder: 0 } : this.settings
  }

  #arrival(link: Link, now: number, { minDelay, meanDelay, reorder }: NetworkSettings): number {
    const { random } = link
    const at = now + minDelay - meanDelay * Math.log(1 - random.float())
    if (random.float() < reorder) return at
    link.last = Math.max(link.last, at)
    return link.last
  }

  isCut(from: string, to: string): boolean {
    return this.#cut.has(key(from, to))
  }

  /** Whether the link from `from` to `to` is neither cut nor clogged. */
  delivers(from: string, to: string): boolean {
    return !this.#cut.has(key(from, to)) && this.#links.get(key(from, to))?.held === undefined
  }

  /** Drops all messages from `from` to `to` from now on. */
  cut(from: string, to: string): void {
    this.#cut.add(key(from, to))
  }

  /** Holds all messages from `from` to `to` from now on, like a connection whose receiver does not read. */
  clog(from: string, to: string): void {
    this.#link(from, to).held ??= []
  }

  /** Ends all cuts and clogs, and delivers the held messages. */
  heal(now: number): void {
    this.#cut.clear()
    for (const link of this.#links.values()) release(link, now)
  }

  /** Repairs the links among `nodes` and makes them reliable. Links to and from other nodes are not affected. */
  repair(nodes: readonly string[], now: number): void {
    this.#repaired = new Set(nodes)
    for (const from of nodes) {
      for (const to of nodes) {
        this.#cut.delete(key(from, to))
        const link = this.#links.get(key(from, to))
        if (link !== undefined) release(link, now)
      }
    }
  }

  #link(from: string, to: string): Link {
    const name = key(from, to)
    let link = this.#links.get(name)
    if (link === undefined) {
      link = { random: this.#random.fork(name), last: 0, held: undefined }
      this.#links.set(name, link)
    }
    return link
  }
}

function release(link: Link, now: number): void {
  const { held } = link
  link.held = undefined
  for (const deliver of held ?? []) deliver(now)
}

function key(from: string, to: string): string {
  return `${from}>${to}`
}
