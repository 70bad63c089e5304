import { hash32, InvalidParametersError, mix32 } from '../../common/index.ts'

/** The links and network cards of a simulated cluster. */
export interface NetworkSpec {
  name: string
  /** The minimum and maximum one-way latency in ms. Each message draws its latency from its link's generator. */
  latency: [number, number]
  /** The bandwidth of each trainer's card in each direction, in Gbit/s. Infinity means unlimited. */
  gbps: number
  /** Whether to count the overhead of encryption, TCP and Ethernet. It is false for RDMA, whose overhead is negligible. */
  framing: boolean
  /** The links that differ from the rest, identified by slot numbers. */
  links?: { from: number; to: number; latency?: [number, number]; gbps?: number }[]
}

/** Named networks with typical values, which do not describe any particular product. */
export const networkPresets: Readonly<Record<string, NetworkSpec>> = {
  ideal: { name: 'ideal', latency: [0, 0], gbps: Number.POSITIVE_INFINITY, framing: false },
  ib: { name: 'ib', latency: [0.001, 0.003], gbps: 100, framing: false },
  '10gbe': { name: '10gbe', latency: [0.1, 0.2], gbps: 10, framing: true },
  lan: { name: 'lan', latency: [0.2, 0.5], gbps: 1, framing: true },
  wan: { name: 'wan', latency: [20, 60], gbps: 0.1, framing: true }
}

/** The valid forms of `--network`. */
export const networkForms = [...Object.keys(networkPresets), 'LATENCYms/RATEgbps (for example 0.15ms/10gbps or 20-60ms/0.1gbps)']

/** Parses a preset name, or a latency and bandwidth. @throws InvalidParametersError that lists the valid forms */
export function parseNetwork(text: string): NetworkSpec {
  const preset = Object.hasOwn(networkPresets, text) ? networkPresets[text] : undefined
  if (preset !== undefined) return preset
  const [, least, greatest, rate] = /^(\d+(?:\.\d+)?)(?:-(\d+(?:\.\d+)?))?ms\/(\d+(?:\.\d+)?)gbps$/i.exec(text) ?? []
  const latency: [number, number] = [Number(least), Number(greatest ?? least)]
  if (rate !== undefined && Number(rate) > 0 && latency[0] <= latency[1]) return { name: text, latency, gbps: Number(rate), framing: true }
  throw new InvalidParametersError(`there is no network '${text.slice(0, 100)}'; choose one of ${networkForms.join(', ')}`)
}

/** Returns the time in ms to send one byte at `gbps`. */
export function byteTime(gbps: number): number {
  return 8 / (gbps * 1e6)
}

/** The maximum number of links whose state is kept in arrays instead of maps. */
const MAX_DENSE_LINKS = 4_194_304

/**
 * Returns the overhead in bytes of sending a payload on a network with framing: a 20-byte frame header, 18 bytes per encrypted message of
 * up to 65,519 bytes, and 66 bytes of Ethernet, IP and TCP headers per segment of 1,448 bytes.
 */
export function framingOf(bytes: number): number {
  const messages = 20 + bytes + 18 * Math.ceil((bytes + 20) / 65519)
  return messages - bytes + 66 * Math.ceil(messages / 1448)
}

/**
 * Models the links between slots 0 … n−1 and one network card per slot. A transfer passes through the sender's card and then the
 * receiver's, and each card serves one transfer at a time in arrival order. Switching is cut-through, so a transfer on an idle path takes
 * latency + bytes / bandwidth. A transfer that waits for the receiver's card is buffered in the switch and does not block the sender. Small
 * messages use separate connections, so they never queue behind transfers.
 */
export class SimulatedNetwork {
  readonly #spec: NetworkSpec
  readonly #seed: number
  readonly #slots: number
  /** The number of latencies drawn so far for each link. */
  readonly #counts: Table
  /** The arrival time of each link's latest message, which keeps the messages on a link in order. */
  readonly #last: Table
  /** The links with their own settings. `free` is the time at which a link has delivered everything sent on it. */
  readonly #links = new Map<number, { latency: [number, number]; byte: number; free: number }>()
  readonly #leaves: number[] = []
  readonly #enters: number[] = []
  readonly #byte: number

  /** @param slots - the expected number of slots; higher slot numbers also work, but use more memory per link */
  constructor(spec: NetworkSpec, slots: number, seed: string) {
    const [least, greatest] = spec.latency
    if (!(least >= 0 && greatest >= least && spec.gbps > 0)) {
      throw new InvalidParametersError(
        `network '${spec.name}' needs a latency range in ascending order that starts at 0 ms or more, and a bandwidth above 0 Gbit/s`
      )
    }
    this.#spec = spec
    this.#seed = hash32(seed)
    this.#slots = slots
    const dense = slots * slots <= MAX_DENSE_LINKS ? slots * slots : 0
    this.#counts = new Table(new Uint32Array(dense))
    this.#last = new Table(new Float64Array(dense))
    this.#byte = byteTime(spec.gbps)
    for (const { from, to, latency = spec.latency, gbps = spec.gbps } of spec.links ?? []) {
      this.#links.set(linkKey(from, to), { latency, byte: byteTime(gbps), free: 0 })
    }
  }

  /** Draws the one-way latency in ms of the next message from `from` to `to`. */
  latency(from: number, to: number): number {
    const [least, greatest] = (this.#links.size > 0 ? this.#links.get(linkKey(from, to)) : undefined)?.latency ?? this.#spec.latency
    if (least === greatest) return least
    // Hash a per-link counter instead of keeping a generator object, because there may be a million links.
    const key = from < this.#slots && to < this.#slots ? from * this.#slots + to : -linkKey(from, to)
    const count = this.#counts.get(key)
    this.#counts.set(key, count + 1)
    const draw = mix32(
      Math.imul(count + 1, 0x9e3779b9) ^ mix32(this.#seed ^ Math.imul(from + 1, 0x85ebca6b) ^ Math.imul(to + 1, 0xc2b2ae35))
    )
    return least + (greatest - least) * (draw / 4294967296)
  }

  /** Returns the time in ms to transmit `bytes` on a link, without latency or queueing. */
  wire(from: number, to: number, bytes: number): number {
    return bytes * (this.#links.size === 0 ? this.#byte : Math.max(this.#byte, this.#links.get(linkKey(from, to))?.byte ?? 0))
  }

  /** Returns the arrival time of a small message sent at `time`. */
  message(from: number, to: number, time: number, bytes: number): number {
    const key = from < this.#slots && to < this.#slots ? from * this.#slots + to : -linkKey(from, to)
    const at = Math.max(time + this.latency(from, to) + this.wire(from, to, bytes), this.#last.get(key))
    this.#last.set(key, at)
    return at
  }

  /** Reserves the sender's card for a transfer that is ready at `now`. @returns the time at which the first byte leaves */
  leave(from: number, now: number, bytes: number): number {
    const start = Math.max(now, this.#leaves[from] ?? 0)
    this.#leaves[from] = start + bytes * this.#byte
    return start
  }

  /**
   * Reserves the receiver's card, and the link if it has its own settings, for a transfer whose first byte arrives at `now`.
   *
   * @returns the time at which the last byte is received
   */
  enter(from: number, to: number, now: number, bytes: number): number {
    const link = this.#links.size > 0 ? this.#links.get(linkKey(from, to)) : undefined
    const start = Math.max(now, this.#enters[to] ?? 0, link?.free ?? 0)
    this.#enters[to] = start + bytes * this.#byte
    const end = start + this.wire(from, to, bytes)
    if (link !== undefined) link.free = end
    return end
  }
}

/** A map from keys to numbers that defaults to 0. Keys within the array's range use the array, and the others use a `Map`. */
class Table {
  readonly #dense: Uint32Array | Float64Array
  readonly #sparse = new Map<number, number>()

  constructor(dense: Uint32Array | Float64Array) {
    this.#dense = dense
  }

  get(key: number): number {
    return key >= 0 && key < this.#dense.length ? this.#dense[key]! : (this.#sparse.get(key) ?? 0)
  }

  set(key: number, value: number): void {
    if (key >= 0 && key < this.#dense.length) this.#dense[key] = value
    else this.#sparse.set(key, value)
  }
}

/** Packs two slot numbers, each below 2²⁰, into one key. */
function linkKey(from: number, to: number): number {
  return from * 1048576 + to
}
