import { noise } from '@chainsafe/libp2p-noise'
import type { Libp2p } from '@libp2p/interface'
import { tcp } from '@libp2p/tcp'
import { yamux } from '@libp2p/yamux'
import { createLibp2p } from 'libp2p'
import { type BulkChannel, type BulkEndpoint, type BulkEndpointOptions, createBulkEndpoint } from '../../../mesh/bulk/index.ts'

/** Creates a plain loopback host with TCP, Noise and yamux, and without the libp2p limits that a test would hit. */
export function createTestHost(address = '127.0.0.1'): Promise<Libp2p> {
  return createLibp2p({
    addresses: { listen: [`/ip4/${address}/tcp/0`] },
    transports: [tcp()],
    connectionEncrypters: [noise()],
    streamMuxers: [yamux()],
    // A handshake is slow on an emulated CPU.
    connectionManager: {
      inboundConnectionThreshold: 10_000,
      maxIncomingPendingConnections: 1000,
      dialTimeout: 120_000,
      inboundUpgradeTimeout: 120_000
    },
    connectionMonitor: { enabled: false }
  })
}

export interface Trainer {
  host: Libp2p
  endpoint: BulkEndpoint
  peer: string
  stop(): Promise<void>
}

export async function createTrainer(options?: BulkEndpointOptions): Promise<Trainer> {
  const host = await createTestHost()
  const endpoint = createBulkEndpoint(host, { connectTimeout: 120_000, ...options })
  endpoint.allow(() => true)
  const trainer: Trainer = {
    host,
    endpoint,
    peer: host.peerId.toString(),
    async stop() {
      await trainer.endpoint.close()
      await host.stop()
    }
  }
  return trainer
}

/** Creates two trainers and the channel between them. If `lanes` is true, it waits until the channel uses its data connections. */
export async function createPair(
  options?: BulkEndpointOptions,
  others = options
): Promise<{
  a: Trainer
  b: Trainer
  left: BulkChannel
  right: BulkChannel
  stop(): Promise<void>
}> {
  const [a, b] = await Promise.all([createTrainer(options), createTrainer(others)])
  const accepted = new Promise<BulkChannel>(resolve => b.endpoint.onChannel(resolve))
  const left = await a.endpoint.connect(b.peer, b.endpoint.endpoints())
  const right = await accepted
  if (options?.lanes) await until(() => left.encryption === 'lane' && right.encryption === 'lane')
  return {
    a,
    b,
    left,
    right,
    async stop() {
      await Promise.all([a.stop(), b.stop()])
    }
  }
}

/** Quickly generates bytes that depend on `seed` and on their position. */
export function pattern(length: number, seed: number, into = new Uint8Array(length)): Uint8Array {
  let x = (seed * 2654435761 + 1) >>> 0
  for (let i = 0; i < length; i++) {
    x = (Math.imul(x, 1664525) + 1013904223) >>> 0
    into[i] = x >>> 24
  }
  return into
}

/** Polls `condition` at every turn of the event loop. Only the test's own timeout bounds the wait. */
export async function until(condition: () => boolean): Promise<void> {
  while (!condition()) await new Promise(resolve => setImmediate(resolve))
}

/**
 * Waits until both ends use the transport `kind`.
 *
 * @param reasons - the reported reasons for abandoning a transport
 * @throws Error with the first reason, instead of waiting forever
 */
export async function boarded(pair: { left: BulkChannel; right: BulkChannel }, kind: string, reasons: string[]): Promise<void> {
  await until(() => (pair.left.kind === kind && pair.right.kind === kind) || reasons.length > 0)
  if (reasons.length > 0) throw new Error(`no channel by ${kind}: ${reasons[0]}`)
}
