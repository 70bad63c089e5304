import { multiaddr } from '@multiformats/multiaddr'
import { type Logger, systemClock } from '../../../common/index.ts'
import { availableTransports, createBulkEndpoint } from '../../../mesh/bulk/index.ts'
import { createHost, type createIdentity, HolePuncher, savedAuthority } from '../../../mesh/index.ts'
import type { TrainerInit } from '../../job/trainer-actor.ts'
import { onFreePort, withIpv4Fallback } from '../../platform/bulk-ports.ts'
import { answerOf } from '../../platform/trusted-network.ts'
import { offerAnswer, offerBuckets, offerUpdateKinds } from './ask-peers.ts'
import { keepCertified } from './certificate-renewal.ts'
import type { NodeClient } from './node-client.ts'
import { TrainerRelays } from './relays.ts'

export type EndpointSettings = Pick<TrainerInit, 'listen' | 'announce' | 'bulkPorts' | 'fabrics' | 'numa' | 'network'> & {
  /** Set if the endpoint opens no channel itself. */
  onlyAccepts?: boolean
}

/** Starts a trainer's own libp2p host, with a certificate from its node, and the bulk endpoint on it. */
export async function openEndpoint(
  init: EndpointSettings,
  identity: ReturnType<typeof createIdentity>,
  node: Pick<NodeClient, 'certify' | 'verify' | 'relays'>,
  logger: Logger
) {
  const { listen: addresses, announce = [], bulkPorts, fabrics } = init
  const { mesh, certificate } = await node.certify()
  const authority = savedAuthority(identity, mesh, certificate)
  const stopRenewing = keepCertified(authority, async () => (await node.certify()).certificate, { clock: systemClock, logger })
  const relays = new TrainerRelays(node, systemClock, logger)
  const relaysOf = (peer: string) => relays.relaysOf(peer)
  const listening = (listen: string[]) =>
    withIpv4Fallback(listen, all =>
      createHost({ authority, listen: all, announce, logger, relaysOf, checkChain: chain => node.verify(chain) })
    )
  const host = await onFreePort(addresses, bulkPorts?.endpoints ?? [0, 0], listening)
  host.fallback.onlyAccepts = init.onlyAccepts === true
  const puncher = await HolePuncher.start(host, logger)
  relays.start(host)
  const bound = host.listening().map(address => multiaddr(address))
  const transports = await availableTransports(fabrics, logger, bound, init.numa?.node)
  const endpoint = createBulkEndpoint(host.libp2p, {
    admitted: connection => host.admission(connection),
    fallback: host.fallback,
    puncher,
    listening: bound,
    transports,
    logger,
    onTransportChange: (peer, kind, reason) => {
      if (reason === undefined) logger.info(`exchanges with ${peer} by ${kind}`)
      else logger.warn(`a faster transport to ${peer} failed: ${reason.message}`)
    },
    ...(bulkPorts && { ports: bulkPorts.lanes })
  })
  return {
    endpoint,
    async close(): Promise<void> {
      stopRenewing()
      relays.stop()
      await endpoint.close()
      await host.stop()
    },
    sharesMemory: transports.some(({ kind }) => kind === 'shm'),
    chosenBuckets: await offerBuckets(host),
    updateKinds: await offerUpdateKinds(host),
    askOfDeviceGroups: await offerAnswer(host, '/gradmesh/device-groups/1.0.0', Promise.resolve(answerOf(init.network ?? {})))
  }
}
