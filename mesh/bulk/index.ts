/**
 * @packageDocumentation
 *
 * Moves gradients and small messages between two trainers, on dedicated connections. The receiver first registers a buffer (a region) for a
 * transfer, and only then does the sender send. So no data is buffered in between, and a peer can write only where it was asked to.
 *
 * A channel starts as a libp2p stream, encrypted by Noise, and moves to TCP data connections that continue the same session
 * (`transports/tcp/`) if they can be established. If both trainers support shared memory (`shm`) or `rdma`, `TransportUpgrade` negotiates
 * it, and frames then go through a `RingTransport`. `ReceiveBuffers` and `OutboundTransfers` control every write, whichever transport a
 * frame used. When a ring transport fails, the channel fails over to the next transport, starting with the first frame that was not
 * received.
 *
 * @example
 * const endpoint = createBulkEndpoint(host.libp2p, { admitted: host.admission })
 * endpoint.allow(peer => members.has(peer))
 * const channel = await endpoint.connect(peer, candidates)
 * await Promise.all([
 *   channel.receive('g1/s0/rs/0', buffer),
 *   channel.send('g1/s0/rs/1', slice)
 * ])
 */

export type { BulkChannel, BulkEndpoint, BulkStatistics, DataConnection, DataConnectionFactory } from './channel/channel.ts'
export type { ExtraLink, ExtraLinkFactory } from './channel/extra-links.ts'
export { StalledError } from './channel/keepalive.ts'
export type { FastTransport } from './channel/transport-upgrade.ts'
export { type BulkEndpointOptions, createBulkEndpoint } from './endpoint.ts'
export { BULK_PROTOCOL, MAX_ID_BYTES, MAX_MESSAGE_BYTES, MAX_REGIONS, STALL_TIMEOUT_MS } from './limits.ts'
export { partitionOf, portsOfInterface } from './network-devices.ts'
export type { RdmaOptions } from './transports/rdma/rdma.ts'
export { openLinkToSelf } from './transports/rdma/self-test.ts'
export { allowedFabrics, availableTransports, type FabricChoice, rdmaOverPort, trustedChoices } from './transports/selection.ts'
export { MAX_STRIPES } from './transports/tcp/striping.ts'
