import { AbortedError, AdmissionError, GradmeshError, UnreachableError } from '../common/index.ts'
import { ClockSkewError, otherMesh } from './admission/index.ts'
import { peerOf } from './connections.ts'
import type { Host } from './host.ts'
import type { Standing } from './standing.ts'

/** How long a joiner looks for members on the local network when those it knows do not answer, ms. */
const DISCOVERY_TIME = 6000
/** How often each is tried: one that is busy, or has just come up, may answer the next time. */
const ROUNDS = 3
const BETWEEN_ROUNDS = 300
/** How long members are given to say more of an invite that has expired by our clock, ms. */
const EXPIRED_TIME = 10_000
/** How long a start waits for a first connection, ms. */
const FIRST_CONTACT = 3000

/**
 * Dials those that may admit us, one after another, then whoever is on the local network.
 *
 * @throws AdmissionError when one refused us and none admitted us
 * @throws UnreachableError when none answers
 */
export async function joinByInvite(host: Host, standing: Standing, peers: string[], signal?: AbortSignal): Promise<void> {
  if (standing.expired !== undefined) {
    if (await membersKnowBetter(host, [...peers, ...standing.addresses], signal)) return
    throw standing.expired
  }
  const failures: Error[] = []
  /** What a member of the mesh said to the invite: the others would say the same. */
  const refusal = () => failures.find(error => error instanceof AdmissionError && otherMesh(error) === undefined)
  const discovered: { peer: string; addresses: string[] }[] = []
  const stopListening = host.onDiscovered((peer, addresses) => discovered.push({ peer, addresses }))
  try {
    for (let round = 0; round < ROUNDS && refusal() === undefined; round++) {
      if (round > 0) await new Promise(resolve => setTimeout(resolve, BETWEEN_ROUNDS))
      for (const [peer, addresses] of groupByPeer([...peers, ...standing.addresses])) {
        if (await attempt(peer, addresses)) return
      }
      for (const found of discovered.splice(0)) if (await attempt(found.peer, found.addresses)) return
    }
    const end = performance.now() + (host.discovers ? DISCOVERY_TIME : 0)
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
  const tried = standing.addresses.map(address => address.split('/p2p/')[0]).join(', ') || 'none'
  throw new UnreachableError(`no member answers at the invite's addresses (${tried}); name one that runs with --peer`, {
    cause: failures.at(-1)
  })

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

/** Shows an invite that has expired by our clock to a member all the same: it says so too, or admits us by its own clock. */
async function membersKnowBetter(host: Host, known: string[], signal?: AbortSignal): Promise<boolean> {
  const late = AbortSignal.timeout(EXPIRED_TIME)
  const members = [...groupByPeer(known)]
  for (const [peer, addresses] of members) {
    if (late.aborted) return false
    // One that is gone leaves time for the others.
    const patience = AbortSignal.any([
      late,
      AbortSignal.timeout(EXPIRED_TIME / Math.min(3, members.length)),
      ...(signal === undefined ? [] : [signal])
    ])
    try {
      await host.connect(peer, addresses, { signal: patience })
      return host.authority.chain() !== undefined
    } catch (error) {
      if (signal?.aborted) throw new AbortedError('joining was aborted')
      if (error instanceof ClockSkewError) throw error
      if (error instanceof AdmissionError && otherMesh(error) === undefined) return false
    }
  }
  return false
}

/** Waits a moment for a connection to somebody, so that a caller sees a mesh and not a node alone. */
export async function firstContact(host: Host, named: string[], remembers: boolean, signal?: AbortSignal): Promise<void> {
  if (host.peers().length > 0 || (named.every(address => peerOf(address) === host.peer) && !remembers)) return
  const { promise, resolve } = Promise.withResolvers<void>()
  const timer = setTimeout(resolve, FIRST_CONTACT)
  const unsubscribe = host.onPeer(() => resolve())
  signal?.addEventListener('abort', () => resolve(), { once: true })
  await promise
  clearTimeout(timer)
  unsubscribe()
  if (signal?.aborted) throw new AbortedError('starting the node was aborted')
}

/** Our multiaddrs for others: those that other machines can use first. */
export function announced(host: Host): string[] {
  const loopback = (address: string) => (/^\/ip4\/127\.|^\/ip6\/::1\//.test(address) ? 1 : 0)
  return host.addresses().sort((a, b) => loopback(a) - loopback(b))
}

function groupByPeer(addresses: string[]): Map<string | undefined, string[]> {
  const groups = new Map<string | undefined, string[]>()
  for (const address of addresses) groups.set(peerOf(address), [...(groups.get(peerOf(address)) ?? []), address])
  return groups
}
