import { InUseError, InvalidParametersError } from '../../../../common/index.ts'

/** First and last port. */
export type PortRange = readonly [number, number]

/** The ports of a node by which gradients come in, as its trainers use them. */
export interface BulkPorts {
  /** For the endpoints of trainers, from the lowest free one up. */
  endpoints: PortRange
  /** For their lanes: above as many ports as the node has trainers, so that lanes never take the last one a trainer could have. */
  lanes: PortRange
}

/**
 * @param trainers - that the node may run at once
 * @throws InvalidParametersError when they cannot have a port each
 */
export function divide([first, last]: PortRange, trainers: number): BulkPorts {
  const count = last - first + 1
  if (count >= trainers) return { endpoints: [first, last], lanes: [first + trainers, last] }
  throw new InvalidParametersError(
    `--bulk-ports ${first}-${last}: ${count} of the ${trainers} trainers of this node could take gradients in; give ${trainers} ports, or better ${2 * trainers}`
  )
}

/** What to say where some trainers have no port for their lanes. */
export function fewPorts({ endpoints: [first, last] }: BulkPorts, trainers: number): string[] {
  const count = last - first + 1
  if (count >= 2 * trainers) return []
  return [
    `gradients from other machines come in slower than they could: ${trainers} trainers use ${2 * trainers} ports, --bulk-ports has ${count}`
  ]
}

/**
 * Listens on the first port of a range that nothing else holds.
 *
 * @param addresses - multiaddrs with port 0
 * @param listen - throws InUseError when one of its addresses is taken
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
  throw new InUseError(`every port of --bulk-ports ${first}-${last} is in use; end what holds them, or start the node with more`)
}

/** Listens at all addresses, or at those of IPv4 alone: one of IPv6 may have gone since the trainer was told of it. */
export async function onThoseLeft<T>(addresses: string[], listen: (addresses: string[]) => Promise<T>): Promise<T> {
  const four = addresses.filter(address => address.startsWith('/ip4/'))
  try {
    return await listen(addresses)
  } catch (error) {
    if (four.length === 0 || four.length === addresses.length) throw error
    return await listen(four)
  }
}
