import { InUseError, InvalidParametersError } from '../../common/index.ts'

/** The first and the last port, inclusive. */
export type PortRange = readonly [number, number]

/** How a node's trainers use the ports for incoming gradient traffic. */
export interface BulkPorts {
  /** The ports for the trainers' endpoints. Each takes the lowest free port. */
  endpoints: PortRange
  /** The ports for data connections. They start after one port per trainer, so that every trainer can always get an endpoint port. */
  lanes: PortRange
  /** The ports that the trainers leave over. The node takes one for the data connections of files. */
  files: PortRange
}

/**
 * Divides the `--bulk-ports` range between endpoints and data connections.
 *
 * @param trainers - the most trainers that the node runs at once
 * @throws InvalidParametersError if the range has fewer ports than trainers
 */
export function dividePorts([first, last]: PortRange, trainers: number): BulkPorts {
  const count = last - first + 1
  if (count >= trainers) return { endpoints: [first, last], lanes: [first + trainers, last], files: [first + 2 * trainers, last] }
  throw new InvalidParametersError(
    `--bulk-ports ${first}-${last} has ports for only ${count} of the ${trainers} trainers on this node; ` +
      `give ${trainers} ports, or ${2 * trainers} for full speed`
  )
}

/** Returns a warning if some trainers will have no port for their data connections. */
export function portWarnings({ endpoints: [first, last] }: BulkPorts, trainers: number): string[] {
  const count = last - first + 1
  if (count >= 2 * trainers) return []
  return [`gradient traffic from other machines will be slower: ${trainers} trainers use ${2 * trainers} ports, --bulk-ports has ${count}`]
}

/**
 * Listens on the first free port of a range.
 *
 * @param addresses - multiaddrs with port 0
 * @param listen - must throw InUseError if one of the addresses is in use
 */
export async function onFreePort<T>(
  addresses: string[],
  [first, last]: PortRange,
  listen: (addresses: string[]) => Promise<T>
): Promise<T> {
  for (let port = first; port <= last; port++) {
    try {
      return await listen(addresses.map(address => address.replace(/\/tcp\/0$/, `/tcp/${port}`)))
    } catch (error) {
      if (!(error instanceof InUseError)) throw error
    }
  }
  throw new InUseError(`every port of --bulk-ports ${first}-${last} is in use; free some of them, or start the node with a larger range`)
}

/** Listens on all addresses or, if that fails, only on the IPv4 ones. An IPv6 address may have expired since the node listed it. */
export async function withIpv4Fallback<T>(addresses: string[], listen: (addresses: string[]) => Promise<T>): Promise<T> {
  const ipv4 = addresses.filter(address => address.startsWith('/ip4/'))
  try {
    return await listen(addresses)
  } catch (error) {
    if (ipv4.length === 0 || ipv4.length === addresses.length) throw error
    return await listen(ipv4)
  }
}

/** A transport that `--fabric` accepts. `infiniband` and `roce` select `rdma` and override the link layer that the system reports. */
export type FabricChoice = 'shm' | 'rdma' | 'infiniband' | 'roce' | 'stream'
