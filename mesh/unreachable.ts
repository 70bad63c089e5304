/** Says what to do when no member answers at the addresses of an invite. */
import { BlockList } from 'node:net'
import { networkInterfaces } from 'node:os'
import { isPrivate } from '@libp2p/utils'
import { multiaddr } from '@multiformats/multiaddr'
import { isLoopback } from './own-addresses.ts'

const FORWARD =
  'is in WSL2, in a container or behind a router, forward one TCP port to its port 4001, restart it with ' +
  'mesh join --listen /ip4/0.0.0.0/tcp/4001 --announce /ip4/OUTER_ADDRESS/tcp/OUTER_PORT, and use a new invite from mesh invite ' +
  '(docs/deploy/nat.md)'

/**
 * Returns the remedies, with the likeliest first.
 *
 * @param invited - the multiaddrs of the invite
 * @param blocked - those of the members that a firewall may hide
 */
export function unreachableAdvice(invited: string[], blocked: string[], interfaces = networkInterfaces()): string {
  const ports = new Set(blocked.flatMap(address => /\/tcp\/(\d+)/.exec(address)?.[1] ?? []))
  const usual =
    ports.size === 0
      ? 'name one that runs with --peer'
      : `if the member is running, a firewall probably blocks TCP port ${[...ports].join(' or ')}. Open it, or start every node with ` +
        '--listen /ip4/0.0.0.0/tcp/4001, open that port on each machine, and use a new invite (docs/deploy/deployment.md). ' +
        'If the member is down, name one that runs with --peer'
  const outward = invited.filter(address => !isLoopback(address))
  if (outward.length === 0 || !outward.every(address => /^\/ip[46]\//.test(address) && isPrivate(multiaddr(address)))) return usual
  // Containers on different machines have the same subnet, so a member that seems to be near may still need a forwarded port.
  if (outward.some(address => isInSubnet(address, interfaces))) return `${usual}. If the member ${FORWARD}`
  return `they are private, and outside this machine's networks. If the member ${FORWARD}. Otherwise, ${usual}`
}

function isInSubnet(address: string, interfaces: ReturnType<typeof networkInterfaces>): boolean {
  const subnets = new BlockList()
  for (const { address: own, cidr, family } of Object.values(interfaces).flatMap(entries => entries ?? [])) {
    if (cidr !== null) subnets.addSubnet(own, Number(cidr.split('/')[1]), family === 'IPv4' ? 'ipv4' : 'ipv6')
  }
  const [, protocol, host = ''] = address.split('/')
  return subnets.check(host, protocol === 'ip4' ? 'ipv4' : 'ipv6')
}
