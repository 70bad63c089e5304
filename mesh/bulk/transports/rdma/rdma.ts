import { setTimeout } from 'node:timers/promises'
import { decode, encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import { AbortedError, MalformedError, UnreachableError } from '../../../../common/index.ts'
import { MAX_RAILS, type UcxOptions } from '../../../../native/index.ts'
import type { FastTransport, LinkAttempt } from '../../channel/transport-upgrade.ts'
import { FIT_TIMEOUT, RING_BYTES } from '../../limits.ts'
import { shortOfLockedMemory } from './locked-memory.ts'
import { type Port, type Rail, railsBetween, type Share } from './rails.ts'
import { TOKEN_BYTES, UcxHub, UcxLink } from './ucx-link.ts'

/** Ports that a side tells of, and addresses of each: with the rest they fit into a frame. */
const MAX_PORTS = 16
const MAX_ADDRESSES = 3
/** Rails of a channel unless the user says otherwise: each costs locked memory, and one thread feeds them all. */
const RAILS = 2
/** Among the kinds of a proposal: this side has several ports. */
const SEVERAL = 'ports'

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
  port: z.int().min(1).max(65_535)
})

export interface RdmaOptions extends Omit<UcxOptions, 'address'> {
  /** What both sides must have: `roce`, `infiniband`, comma-separated. */
  kinds: string
  /** Where others reach this side's fabric. */
  ports: readonly Port[]
  /** The one of their addresses to listen on. @default all */
  listen?: string | undefined
  /** Bytes of each ring. @default RING_BYTES */
  ringBytes?: number
}

/** What UCX locks of its own for each packet of a rail's receive queue (native/ucx.ts): 8 KiB, and what belongs to them, bytes. */
const PACKET = 10 * 1024

/** Locked memory that a channel takes: both rings, and UCX's own, bytes. */
export function lockedBy(ringBytes = RING_BYTES, rails = 1): number {
  return 2 * ringBytes + rails * PACKET * (Number(process.env['UCX_RC_RX_QUEUE_LEN']) || 1024)
}

/**
 * RDMA through UCX. Each side registers a landing ring for this one link and tells its key over the encrypted stream, with a token for each rail; the
 * one with the lower peer id connects through rdma_cm. It gets an endpoint for the first half of a token, which opens once, and nothing is taken
 * from that before its first message has shown the whole. Both then write 4 KiB into one another's ring and check them, before a frame goes this way.
 */
export function rdmaWay(options: RdmaOptions): FastTransport & { close(): void; readonly held: number } {
  const { ringBytes = RING_BYTES } = options
  const kinds = options.kinds.split(',')
  const ports = options.ports.slice(0, MAX_PORTS).map(port => port.slice(0, MAX_ADDRESSES))
  const wanted = Math.max(1, Number.parseInt(process.env['UCX_MAX_RMA_RAILS'] ?? '', 10) || RAILS)
  let hub: UcxHub | undefined

  async function begin(first: boolean, share: Share): Promise<LinkAttempt> {
    hub ??= new UcxHub({ ...options, address: options.listen ?? everywhere(ports.flat()) })
    const { node } = hub
    const link = new UcxLink(hub)
    // The locked memory of links that have ended may be what this one needs.
    const until = performance.now() + options.watchdog
    while (node.releasing && performance.now() < until) await setTimeout(1)
    let rails = Math.min(wanted, ports.length, MAX_RAILS)
    while (rails > 1 && shortOfLockedMemory(lockedBy(ringBytes, rails)) !== undefined) rails--
    const made = await link.make(ringBytes, rails).catch(error => {
      link.close()
      // UCX's own errors do not say what they lack. It registers with every adapter, and the kernel counts each.
      const short = shortOfLockedMemory(ports.length * lockedBy(ringBytes, rails))
      throw short === undefined ? error : new UnreachableError(short, { cause: error })
    })
    const own = { ...made, bytes: ringBytes, address: made.address.toString(16), ports, port: node.port }
    return {
      details: encode(own),
      async complete(details, signal) {
        const told = parse(details)
        if (told.bytes !== ringBytes) throw new UnreachableError(`rdma: the other side's rings have ${told.bytes} bytes, not ${ringBytes}`)
        const agreed = first ? railsOf(own, told, share) : railsOf(told, own, share).map(() => ({ from: '', to: '' }))
        const onAbort = () => link.fail(new AbortedError('rdma: the attempt was given up', { cause: signal.reason }))
        signal.addEventListener('abort', onAbort, { once: true })
        try {
          await link.open({ ends: told.ends, address: BigInt(`0x${told.address}`), key: told.key, port: told.port }, agreed)
        } finally {
          signal.removeEventListener('abort', onAbort)
        }
        return link
      },
      abandon: () => link.close()
    }
  }

  const over = (share: Share): FastTransport => ({
    kind: 'rdma',
    // an emulated device is slow in all it does
    limit: Math.max(FIT_TIMEOUT, 6 * options.watchdog),
    proposal: (ports.length > 1 ? [...kinds, SEVERAL] : kinds).join(','),
    suits: theirs => theirs.split(',').some(kind => kinds.includes(kind)),
    begin: (_peer, first) => begin(first, share)
  })

  return {
    ...over('all'),
    fallbacks: theirs => (ports.length > 1 && theirs.split(',').includes(SEVERAL) ? [over('even'), over('odd')] : []),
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

/** What of a side's details decides on the rails. */
interface Side {
  ports: readonly Port[]
  ends: readonly { token: Uint8Array }[]
}

/** The same on both sides. @throws UnreachableError when there are none */
function railsOf(caller: Side, called: Side, share: Share): Rail[] {
  const rails = railsBetween(caller.ports, called.ports, share, called.ends[0]!.token[0]!)
  if (rails.length === 0) throw new UnreachableError(`rdma: no ${share === 'all' ? '' : 'other '}port of one side reaches one of the other`)
  // With several ports on one network the system would leave by the same one for all.
  return rails
    .slice(0, Math.min(caller.ends.length, called.ends.length))
    .map(rail => (caller.ports.length > 1 ? rail : { ...rail, from: '' }))
}

/** What to listen on, to be reached at all of `addresses`. */
function everywhere(addresses: string[]): string {
  if (addresses.some(address => address.includes(':'))) return '::'
  return addresses.every(address => address.startsWith('127.')) ? '127.0.0.1' : '0.0.0.0'
}

function parse(details: Uint8Array): z.infer<typeof schema> {
  try {
    return schema.parse(decode(details))
  } catch (error) {
    throw new MalformedError('bulk: the details of a landing region are malformed', { cause: error })
  }
}
