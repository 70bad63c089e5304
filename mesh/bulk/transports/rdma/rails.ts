import { multiaddr } from '@multiformats/multiaddr'

/** The addresses of one port of a fabric, each with the length of its network's prefix where that is known: 10.0.1.7/24. */
export type Port = readonly string[]

/** A connection from one port of this side to one of the other's, by IP addresses. */
export interface Rail {
  from: string
  to: string
}

/** Which of the rails that two machines could have are used: where one is broken, one of the halves is whole. */
export type Share = 'all' | 'even' | 'odd'

/** An address without the length of its prefix. */
export function ipOf(address: string): string {
  return address.split('/')[0]!
}

/**
 * The rails between two machines, no port twice. Where some ports share a network only those are joined, since with a network for each port no
 * other pair reaches; where none do, as on a routed fabric, those whose addresses have the longest beginning in common.
 *
 * @param draw - a random natural number that both sides know: where there are more ports than a channel uses, channels spread over them
 */
export function railsBetween(from: readonly Port[], to: readonly Port[], share: Share, draw: number): Rail[] {
  // The halves are tried under two draws, and must be halves of the same rails.
  const turn = share === 'all' ? draw : 0
  // Of equally many the first joins the first: clusters are cabled so.
  const near = from.length > to.length ? rotated(from, turn) : from
  const far = to.length > from.length ? rotated(to, turn) : to
  const pairs = addressesOf(near).flatMap(a => addressesOf(far).map(b => ({ a, b, ...nearness(a.address, b.address) })))
  const direct = pairs.filter(pair => pair.direct)
  const usable = direct.length > 0 ? direct : pairs.filter(({ bits }) => bits >= 0).sort((x, y) => y.bits - x.bits)
  const joined: typeof pairs = []
  for (const pair of usable) if (!joined.some(({ a, b }) => a.port === pair.a.port || b.port === pair.b.port)) joined.push(pair)
  const chosen = joined.filter((_, i) => share === 'all' || i % 2 === (share === 'even' ? 0 : 1))
  return rotated(chosen, draw).map(({ a, b }) => ({ from: ipOf(a.address), to: ipOf(b.address) }))
}

function addressesOf(ports: readonly Port[]): { port: number; address: string }[] {
  return ports.flatMap((addresses, port) => addresses.map(address => ({ port, address })))
}

function rotated<T>(items: readonly T[], by: number): T[] {
  return items.map((_, i) => items[(i + by) % items.length]!)
}

/** @returns the leading bits that they have in common, −1 across families, and whether `other` is on the network of `own` */
function nearness(own: string, other: string): { bits: number; direct: boolean } {
  const [x, y] = [bitsOf(ipOf(own)), bitsOf(ipOf(other))]
  if (x.length !== y.length) return { bits: -1, direct: false }
  const differs = [...x].findIndex((bit, i) => bit !== y[i])
  const bits = differs < 0 ? x.length : differs
  return { bits, direct: bits >= Number(own.split('/')[1] ?? x.length) }
}

function bitsOf(ip: string): string {
  const { bytes } = multiaddr(`/ip${ip.includes(':') ? 6 : 4}/${ip}`)
  // behind the byte that names the protocol
  return Array.from(bytes.subarray(1), byte => byte.toString(2).padStart(8, '0')).join('')
}
