import { multiaddr } from '@multiformats/multiaddr'

/** The IP addresses of one fabric port, each with its prefix length if that is known, such as 10.0.1.7/24. */
export type Port = readonly string[]

/** A connection from a local port to one of the peer's ports, given by their IP addresses. */
export interface Rail {
  from: string
  to: string
}

/** Which of the possible rails between two machines to use. If one rail is broken, either the even or the odd ones all work. */
export type RailSubset = 'all' | 'even' | 'odd'

/** Strips the prefix length from an address. */
export function ipOf(address: string): string {
  return address.split('/')[0]!
}

/**
 * Pairs the ports of two machines into rails, using each port at most once. If some ports share a subnet, only those are paired, because
 * with one subnet per port no other pair is reachable. Otherwise, as on a routed fabric, ports are paired by their longest common prefix.
 *
 * @param draw - a random natural number that both sides know. If there are more ports than a channel uses, it spreads channels over them.
 */
export function railsBetween(from: readonly Port[], to: readonly Port[], subset: RailSubset, draw: number): Rail[] {
  // The even and odd rails are tried with different draws, but must be the two halves of the same set.
  const turn = subset === 'all' ? draw : 0
  // If both sides have the same number of ports, the first is paired with the first, which is how clusters are cabled.
  const near = from.length > to.length ? rotated(from, turn) : from
  const far = to.length > from.length ? rotated(to, turn) : to
  const pairs = addressesOf(near).flatMap(a => addressesOf(far).map(b => ({ a, b, ...commonPrefix(a.address, b.address) })))
  const direct = pairs.filter(pair => pair.direct)
  const usable = direct.length > 0 ? direct : pairs.filter(({ bits }) => bits >= 0).sort((x, y) => y.bits - x.bits)
  const joined: typeof pairs = []
  for (const pair of usable) if (!joined.some(({ a, b }) => a.port === pair.a.port || b.port === pair.b.port)) joined.push(pair)
  const chosen = joined.filter((_, i) => subset === 'all' || i % 2 === (subset === 'even' ? 0 : 1))
  return rotated(chosen, draw).map(({ a, b }) => ({ from: ipOf(a.address), to: ipOf(b.address) }))
}

/** Orders rails by how many of their two ends are among the `near` ports, and otherwise keeps their order. */
export function nearestFirst(rails: readonly Rail[], near: readonly Port[]): Rail[] {
  const ips = new Set(near.flat().map(ipOf))
  const nearEnds = ({ from, to }: Rail) => Number(ips.has(from)) + Number(ips.has(to))
  return rails.toSorted((a, b) => nearEnds(b) - nearEnds(a))
}

function addressesOf(ports: readonly Port[]): { port: number; address: string }[] {
  return ports.flatMap((addresses, port) => addresses.map(address => ({ port, address })))
}

function rotated<T>(items: readonly T[], by: number): T[] {
  return items.map((_, i) => items[(i + by) % items.length]!)
}

/** Returns the length of the common prefix (−1 for different address families) and whether `other` is in the subnet of `own`. */
function commonPrefix(own: string, other: string): { bits: number; direct: boolean } {
  const [x, y] = [bitsOf(ipOf(own)), bitsOf(ipOf(other))]
  if (x.length !== y.length) return { bits: -1, direct: false }
  const differs = [...x].findIndex((bit, i) => bit !== y[i])
  const bits = differs < 0 ? x.length : differs
  return { bits, direct: bits >= Number(own.split('/')[1] ?? x.length) }
}

function bitsOf(ip: string): string {
  const { bytes } = multiaddr(`/ip${ip.includes(':') ? 6 : 4}/${ip}`)
  // The first byte is the protocol code.
  return Array.from(bytes.subarray(1), byte => byte.toString(2).padStart(8, '0')).join('')
}
