/** The network on which a node's operator allows NCCL and Gloo, which neither encrypt nor authenticate. */
import { networkInterfaces } from 'node:os'
import { InvalidParametersError, type Logger } from '../../common/index.ts'
import { partitionOf, portsOfInterface } from '../../mesh/bulk/index.ts'
import type { Fabric } from '../../mesh/index.ts'

/** The variable from which python/gradmesh_engine/devices/backends.py reads the address. */
const ADDRESS_VARIABLE = 'GRADMESH_TRUSTED_ADDRESS'

/** What a trainer's node has for an exchange between nodes. */
export interface NodeNetwork {
  /** The node's address on its trusted network. */
  trustedAddress?: string | undefined
  hasInfiniBand?: boolean | undefined
}

/** Returns a trainer's answer to the question about its network. */
export function answerOf({ trustedAddress, hasInfiniBand }: NodeNetwork): string {
  return JSON.stringify({ trustedAddress, hasInfiniBand })
}

export interface TrustedNetwork {
  /** This machine's address there. */
  address: string
  /** The variables that keep a trainer's libraries on that network. */
  env: Record<string, string>
}

/**
 * Looks up the interface of `mesh join --trusted-network`.
 *
 * @throws InvalidParametersError if this machine has no such interface with an address
 */
export function findTrustedNetwork(name: string, env = process.env, interfaces = networkInterfaces(), sysfs?: string): TrustedNetwork {
  const addressesOf = (other: string) => (interfaces[other] ?? []).filter(({ scopeid }) => !scopeid)
  const [first] = Object.hasOwn(interfaces, name) ? addressesOf(name).sort((a, b) => a.family.localeCompare(b.family)) : []
  if (first === undefined) {
    const names = Object.keys(interfaces).filter(other => addressesOf(other).length > 0)
    throw new InvalidParametersError(
      `--trusted-network ${name}: this machine has no such interface with an address; choose one of ${names.join(', ')}`
    )
  }
  // NCCL would use every RDMA adapter, whatever network it is on. An equals sign makes it compare whole names.
  const adapters = env['NCCL_IB_HCA'] || portsOfInterface(name, sysfs).join(',').replace(/^./, '=$&')
  const rdma: TrustedNetwork['env'] =
    adapters === '' ? { NCCL_IB_DISABLE: '1' } : { NCCL_IB_HCA: adapters, NCCL_IB_DISABLE: env['NCCL_IB_DISABLE'] ?? '0' }
  // NCCL would use the first partition of each port.
  const partition = env['NCCL_IB_PKEY'] || rdma['NCCL_IB_DISABLE'] === '1' ? undefined : partitionOf(name, sysfs)
  if (partition?.index !== undefined) rdma['NCCL_IB_PKEY'] = partition.index
  else if (partition !== undefined) {
    throw new InvalidParametersError(
      `--trusted-network ${name}: NCCL needs the partition ${partition.key} at one index of all the interface's ports; ` +
        'choose a port and an index with NCCL_IB_HCA and NCCL_IB_PKEY, or use TCP with NCCL_IB_DISABLE=1'
    )
  }
  return { address: first.address, env: { [ADDRESS_VARIABLE]: first.address, NCCL_SOCKET_IFNAME: `=${name}`, ...rdma } }
}

/** Says which RDMA ports NCCL uses, because a job's status shows `nccl` also over TCP. @param fabrics - this machine's active ones */
export function logTrustedNetwork({ address, env }: TrustedNetwork, fabrics: readonly Fabric[], logger: Logger, own = process.env): void {
  const ports = env['NCCL_IB_DISABLE'] === '1' ? undefined : env['NCCL_IB_HCA']?.replace(/^=/, '')
  const uses = `on the trusted network at ${address}, NCCL uses ${ports === undefined ? 'TCP' : `RDMA over ${ports}`}`
  const active = fabrics.filter(({ kind }) => kind === 'infiniband' || kind === 'roce').map(({ device }) => device)
  const unused = active.filter(port => !ports?.split(',').includes(port))
  const isChosen = own['NCCL_IB_HCA'] || own['NCCL_IB_DISABLE'] === '1'
  if (isChosen || unused.length === 0) logger.info(uses)
  else
    logger.warn(`${uses}, and not ${unused.join(', ')}; if you trust those networks too, start the node with NCCL_IB_HCA==${active.join()}`)
}
