// The receiver checks each frame and copies it out of its ring, so peers never learn the address of live parameters. A ring serves one
// sender for one generation, and is freed only after its endpoint is destroyed, so a late write cannot reach reused memory.
//
// Only a peer with a token from the encrypted stream gets an endpoint. But such a peer could guess another ring's key, and UCX executes
// packets that request a write to any address. An admitted trainer can therefore reach all memory of its peers.
//
// A watchdog ends a link whose write is not confirmed within 0.7 s, and the channel tries RDMA again after growing waits.
import { setTimeout } from 'node:timers/promises'
import { encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import { AbortedError, UnreachableError } from '../../../../common/index.ts'
import { MAX_RAILS, type UcxOptions } from '../../../../native/index.ts'
import { decodeChecked } from '../../../decode-checked.ts'
import type { FastTransport } from '../../channel/transport-upgrade.ts'
import { RING_BYTES, UPGRADE_TIMEOUT_MS } from '../../limits.ts'
import type { LinkAttempt } from '../ring-link.ts'
import { shortOfLockedMemory } from './locked-memory.ts'
import { nearestFirst, type Port, type Rail, type RailSubset, railsBetween } from './rails.ts'
import { TOKEN_BYTES, UcxHub, UcxLink } from './ucx-link.ts'

/** The number of ports that a side announces, and of addresses per port. These limits make the details fit into one frame. */
const MAX_PORTS = 16
const MAX_ADDRESSES = 3
/** The default number of rails per channel. Each rail costs locked memory, and one thread serves them all. */
const DEFAULT_RAILS = 2
/** A proposal includes this marker among its link layers if the side has several ports. */
const MULTI_PORT = 'ports'

const end = z.object({
  link: z.int().min(1).max(0xffffffff),
  token: z.instanceof(Uint8Array).refine(token => token.length === TOKEN_BYTES)
})
const schema = z.object({
  ends: z.array(end).min(1).max(MAX_RAILS),
  bytes: z.int(),
  address: z.string().regex(/^[0-9a-f]{1,16}$/),
  key: z.instanceof(Uint8Array).refine(key => key.length > 0 && key.length <= 1024),
  ports: z.array(z.array(z.union([z.ipv4(), z.ipv6(), z.cidrv4(), z.cidrv6()])).max(MAX_ADDRESSES)).max(MAX_PORTS),
  /** Only the caller's order of the rails counts, so the sides need not agree on it. */
  near: z.array(z.int().min(0)).max(MAX_PORTS),
  port: z.int().min(1).max(65_535)
})

export interface RdmaOptions extends Omit<UcxOptions, 'address'>, Pick<FastTransport, 'retryAfterMs'> {
  /** The link layers, comma-separated: `roce`, `infiniband`. The two sides must have one in common. */
  kinds: string
  /** The ports at which peers reach this side. */
  ports: readonly Port[]
  /** The indices of the ports that are on the NUMA node of this side's GPU. */
  near?: readonly number[]
  /** The address to listen on, which must belong to one of the ports. @default all */
  listen?: string | undefined
  /** Bytes of each ring. @default RING_BYTES */
  ringBytes?: number
}

/** The memory that UCX locks for each entry of a rail's receive queue (see native/ucx.ts): an 8 KiB buffer plus overhead. */
const QUEUE_ENTRY_BYTES = 10 * 1024

/** Returns the bytes of locked memory that a channel needs for its two rings and UCX's queues. */
export function lockedBytesPerChannel(ringBytes = RING_BYTES, rails = 1): number {
  return 2 * ringBytes + rails * QUEUE_ENTRY_BYTES * (Number(process.env['UCX_RC_RX_QUEUE_LEN']) || 1024)
}

/**
 * Creates the RDMA transport, which uses UCX. Each side registers a receive ring for the link and sends its key over the encrypted stream,
 * with one token per rail. The side with the lower peer id connects through rdma_cm. The first half of a token gets it an endpoint, once,
 * and nothing is accepted from that endpoint until its first message presents the whole token. Before any frame is sent, both sides write 4
 * KiB into each other's ring and verify it.
 */
export function createRdmaTransport(options: RdmaOptions): FastTransport & { close(): void; readonly held: number } {
  const { ringBytes = RING_BYTES } = options
  const kinds = options.kinds.split(',')
  const ports = options.ports.slice(0, MAX_PORTS).map(port => port.slice(0, MAX_ADDRESSES))
  const near = (options.near ?? []).filter(index => index < MAX_PORTS)
  const wanted = Math.max(1, Number.parseInt(process.env['UCX_MAX_RMA_RAILS'] ?? '', 10) || DEFAULT_RAILS)
  let hub: UcxHub | undefined

  async function begin(first: boolean, subset: RailSubset): Promise<LinkAttempt> {
    hub ??= new UcxHub({ ...options, address: options.listen ?? listenAddressFor(ports.flat()) })
    const { node } = hub
    const link = new UcxLink(hub)
    // This link may need the locked memory that closed links are still releasing.
    const until = performance.now() + options.watchdog
    while (node.releasing && performance.now() < until) await setTimeout(1)
    let rails = Math.min(wanted, ports.length, MAX_RAILS)
    while (rails > 1 && shortOfLockedMemory(lockedBytesPerChannel(ringBytes, rails)) !== undefined) rails--
    const made = await link.make(ringBytes, rails).catch(error => {
      link.close()
      // UCX's errors do not say which resource ran out. UCX registers memory with every adapter, and the kernel counts each registration.
      const short = shortOfLockedMemory(ports.length * lockedBytesPerChannel(ringBytes, rails))
      throw short === undefined ? error : new UnreachableError(short, { cause: error })
    })
    const own = { ...made, bytes: ringBytes, address: made.address.toString(16), ports, near, port: node.port }
    return {
      details: encode(own),
      async complete(details, signal) {
        const peer = decodeChecked(schema, details, "bulk: the peer's RDMA connection details are malformed")
        if (peer.bytes !== ringBytes) throw new UnreachableError(`rdma: the peer's rings have ${peer.bytes} bytes, not ${ringBytes}`)
        const agreed = first ? railsOf(own, peer, subset) : railsOf(peer, own, subset).map(() => ({ from: '', to: '' }))
        const onAbort = () => link.fail(new AbortedError('rdma: the attempt was abandoned', { cause: signal.reason }))
        signal.addEventListener('abort', onAbort, { once: true })
        try {
          await link.open({ ends: peer.ends, address: BigInt(`0x${peer.address}`), key: peer.key, port: peer.port }, agreed)
        } finally {
          signal.removeEventListener('abort', onAbort)
        }
        return link
      },
      abandon: () => link.close()
    }
  }

  const over = (subset: RailSubset): FastTransport => ({
    kind: 'rdma',
    // An emulated device is slow at everything, so the timeout scales with the watchdog.
    limit: Math.max(UPGRADE_TIMEOUT_MS, 6 * options.watchdog),
    retryAfterMs: options.retryAfterMs,
    proposal: (ports.length > 1 ? [...kinds, MULTI_PORT] : kinds).join(','),
    suits: theirs => theirs.split(',').some(kind => kinds.includes(kind)),
    begin: (_peer, first) => begin(first, subset)
  })

  return {
    ...over('all'),
    fallbacks: theirs => (ports.length > 1 && theirs.split(',').includes(MULTI_PORT) ? [over('even'), over('odd')] : []),
    get held() {
      return hub?.node.held ?? 0
    },
    close() {
      const closed = hub
      hub = undefined
      closed?.close()
    }
  }
}

/** The part of a side's details that determines the rails. */
interface Side {
  ports: readonly Port[]
  near: readonly number[]
  ends: readonly { token: Uint8Array }[]
}

/** Chooses the rails. Both sides get the same result. @throws UnreachableError if there are none */
function railsOf(caller: Side, called: Side, subset: RailSubset): Rail[] {
  const rails = railsBetween(caller.ports, called.ports, subset, called.ends[0]!.token[0]!)
  if (rails.length === 0) throw new UnreachableError(`rdma: no ${subset === 'all' ? '' : 'other '}pair of ports connects the two hosts`)
  const nearPorts = [caller, called].flatMap(({ ports, near }) => ports.filter((_, index) => near.includes(index)))
  // With several ports in one subnet, the kernel would route all rails through the same one unless the source address is given.
  return nearestFirst(rails, nearPorts)
    .slice(0, Math.min(caller.ends.length, called.ends.length))
    .map(rail => (caller.ports.length > 1 ? rail : { ...rail, from: '' }))
}

/** Returns a listen address that covers all of `addresses`. */
function listenAddressFor(addresses: string[]): string {
  if (addresses.some(address => address.includes(':'))) return '::'
  return addresses.every(address => address.startsWith('127.')) ? '127.0.0.1' : '0.0.0.0'
}
