import { AbortedError, AdmissionError, GradmeshError, orAborted, orTimeout, UnreachableError } from '../common/index.ts'
import { ClockSkewError, otherMesh, UNKNOWN_INVITE } from './admission/index.ts'
import { peerOf } from './connections.ts'
import type { Credentials } from './credentials.ts'
import { mayBeFirewall } from './dialing.ts'
import type { Host } from './host.ts'
import { resolveAddress } from './named-peers.ts'
import { unreachableAdvice } from './unreachable.ts'

/** How long a joining node looks for members on the local network if the known addresses do not answer. */
const DISCOVERY_TIMEOUT_MS = 6000
/** How many times each address is tried. A member that is busy or still starting may answer the next time. */
const ROUNDS = 3
const ROUND_DELAY_MS = 300
/** How long to wait for a member's verdict on an invite that has expired according to the local clock. */
const EXPIRED_INVITE_TIMEOUT_MS = 10_000
/** How long a starting node waits for its first connection. */
const FIRST_CONTACT_TIMEOUT_MS = 3000

/**
 * Joins a mesh with an invite. Dials the known members one by one, and then the nodes discovered on the local network.
 *
 * @throws AdmissionError if a node refused this one and none admitted it
 * @throws UnreachableError if no node answers
 */
export async function joinByInvite(host: Host, credentials: Credentials, peers: string[], signal?: AbortSignal): Promise<void> {
  if (credentials.expired !== undefined) {
    if (await tryExpiredInvite(host, [...peers, ...credentials.addresses], signal)) return
    throw credentials.expired
  }
  const failures: Error[] = []
  /** Returns a refusal from a member of the invite's mesh. The other members would refuse too. */
  const refusal = () => failures.find(error => error instanceof AdmissionError && otherMesh(error) === undefined)
  const blocked: string[] = []
  const discovered: { peer: string; addresses: string[] }[] = []
  const stopListening = host.onDiscovered((peer, addresses) => discovered.push({ peer, addresses }))
  try {
    for (let round = 0; round < ROUNDS && refusal() === undefined; round++) {
      if (round > 0) await new Promise(resolve => setTimeout(resolve, ROUND_DELAY_MS))
      for (const [peer, addresses] of await groupByPeer([...peers, ...credentials.addresses], host)) {
        const earlier = failures.length
        if (await attempt(peer, addresses)) return
        if (mayBeFirewall(failures[earlier])) blocked.push(...addresses)
      }
      for (const found of discovered.splice(0)) if (await attempt(found.peer, found.addresses)) return
    }
    const end = performance.now() + (host.discovers ? DISCOVERY_TIMEOUT_MS : 0)
    while (performance.now() < end && refusal() === undefined) {
      const found = discovered.shift()
      if (found === undefined) await new Promise(resolve => setTimeout(resolve, 100))
      else if (await attempt(found.peer, found.addresses)) return
    }
  } finally {
    stopListening()
  }
  const refused = refusal() ?? failures.find(error => error instanceof AdmissionError)
  if (refused !== undefined) throw refused
  if (failures.some(error => error.message.endsWith(UNKNOWN_INVITE)))
    throw new AdmissionError(
      'no member that answers knows the invite; check that it was copied correctly, or ask for a new one (mesh invite)'
    )
  const tried = credentials.addresses.map(address => address.split('/p2p/')[0]).join(', ') || 'none'
  const advice = unreachableAdvice(credentials.addresses, blocked)
  throw new UnreachableError(`no member answers at the invite's addresses (${tried}); ${advice}`, { cause: failures.at(-1) })

  async function attempt(peer: string | undefined, addresses: string[]): Promise<boolean> {
    if (signal?.aborted) throw new AbortedError('joining was aborted')
    try {
      await host.connect(peer, addresses, { signal })
    } catch (error) {
      if (error instanceof AbortedError) throw error
      failures.push(error instanceof GradmeshError ? error : new UnreachableError((error as Error).message, { cause: error }))
      return false
    }
    return host.authority.chain() !== undefined
  }
}

/** Presents an invite that has expired according to the local clock, which may be wrong. Returns whether a member accepted it. */
async function tryExpiredInvite(host: Host, known: string[], signal?: AbortSignal): Promise<boolean> {
  const timeout = AbortSignal.timeout(EXPIRED_INVITE_TIMEOUT_MS)
  const members = await groupByPeer(known, host)
  for (const [peer, addresses] of members) {
    if (timeout.aborted) return false
    // An unreachable member must not use up the time for the others.
    const dialSignal = AbortSignal.any([
      timeout,
      AbortSignal.timeout(EXPIRED_INVITE_TIMEOUT_MS / Math.min(3, members.length)),
      ...(signal === undefined ? [] : [signal])
    ])
    try {
      await host.connect(peer, addresses, { signal: dialSignal })
      return host.authority.chain() !== undefined
    } catch (error) {
      if (signal?.aborted) throw new AbortedError('joining was aborted')
      if (error instanceof ClockSkewError) throw error
      if (error instanceof AdmissionError && otherMesh(error) === undefined) return false
    }
  }
  return false
}

/** Waits briefly for a first connection, so that the caller sees the mesh and not an isolated node. */
export async function waitForFirstContact(host: Host, named: string[], remembers: boolean, signal?: AbortSignal): Promise<void> {
  if (host.peers().length > 0 || (named.every(address => peerOf(address) === host.peer) && !remembers)) return
  const { promise, resolve } = Promise.withResolvers<void>()
  const unsubscribe = host.onPeer(() => resolve())
  await orTimeout(orAborted(promise, 'starting the node', signal), FIRST_CONTACT_TIMEOUT_MS, () => {}).finally(unsubscribe)
}

/** Returns the multiaddrs to announce, with loopback addresses last. */
export function announced(host: Host): string[] {
  const loopback = (address: string) => (/^\/ip4\/127\.|^\/ip6\/::1\//.test(address) ? 1 : 0)
  return host.addresses().sort((a, b) => loopback(a) - loopback(b))
}

/** Resolves DNS names and returns the addresses of each peer. Each address without a peer id counts as another peer. */
async function groupByPeer(given: string[], host: Host): Promise<[peer: string | undefined, addresses: string[]][]> {
  // A name that does not resolve is kept, so that dialing it reports the error.
  const addresses = (await Promise.all(given.map(address => resolveAddress(address).catch(() => [address])))).flat()
  const own = host.listening()
  const groups = Map.groupBy(
    addresses.filter(address => !own.includes(address)),
    address => peerOf(address) ?? address
  )
  return [...groups].map(([key, group]) => [key.startsWith('/') ? undefined : key, group])
}
