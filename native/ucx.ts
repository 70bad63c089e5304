import { GradmeshError } from '../common/index.ts'
import { loadPart } from './addon.ts'
import type { RingsHandle } from './tcp-allreduce.ts'

/** A link's events: its rings are registered; it works in both directions; the peer has published or consumed data; it has failed. */
export type UcxEvent = 'made' | 'open' | 'moved' | 'failed'

/** The number of links that may share one pair of rings. */
export const MAX_RAILS = 8

/** The peer's end of a link, and how to connect to it. */
export interface UcxPeerDetails {
  link: number
  token: Uint8Array
  /** The memory address of the peer's receive ring. `key` is the ring's remote key. */
  address: bigint
  key: Uint8Array
  /** The IP address to connect to, at `port`. If it is empty, this side waits for the peer to connect. */
  to: string
  port: number
  /** The IP address to connect from, or empty for any. */
  from: string
  /** This link's index among the `rails` links that share the rings. It writes and verifies the stripe with that index. */
  rail: number
  rails: number
}

/** A UCX worker that runs on its own thread and listens for other workers (see src/ucx/worker.h). The caller numbers the links. */
export interface UcxNode {
  /** The listening port, which is known after the first `made` event. */
  readonly port: number
  /** The number of registrations, endpoints and their workers that have not been released yet. */
  readonly held: number
  /** Whether resources of a closed link are still being released. */
  readonly releasing: boolean
  /**
   * Registers a pair of rings. The first call also starts UCX. A `made` or `failed` event follows.
   *
   * @param token - 16 random bytes. A peer that connects without them is rejected.
   */
  make(link: number, ringBytes: number, token: Uint8Array): void
  /** Like `make`, but adds a rail that shares the rings and registrations of link `first`. */
  makeBeside(link: number, first: number, token: Uint8Array): void
  /** Returns a link's rings after `made`. The peer writes into `in`, and `out` is written into the peer's `in`. */
  rings(link: number): { out: ArrayBuffer; in: ArrayBuffer; address: bigint; key: Uint8Array }
  /** Connects a link to the peer. An `open` or `failed` event follows. */
  meet(link: number, peer: UcxPeerDetails): void
  publish(link: number, head: number): void
  consume(link: number, position: number): void
  peerHead(link: number): number
  peerConsumed(link: number): number
  starve(link: number, yes: boolean): void
  /** Returns the open rings of these rails for an allreduce. They have no further `moved` events. */
  lend(...links: number[]): RingsHandle
  release(link: number): void
  close(): void
}

export interface UcxOptions {
  /** The value of UCX_TLS. It overrides the environment. */
  transports: string
  /** The value of UCX_SOCKADDR_TLS_PRIORITY, unless the environment sets it. */
  priority: string
  /** The value of UCX_NET_DEVICES, unless the environment sets it. @default all */
  devices?: string
  /** Address to listen on. */
  address: string
  /** How long a link with outstanding work may make no progress before it fails, in milliseconds. */
  watchdog: number
}

interface UcxPart {
  load(): { version: string } | { problem: string }
  UcxNode: new (options: UcxOptions, onEvent: (link: number, event: UcxEvent, message: string) => void) => UcxNode
}

const part = loadPart<UcxPart>('ucx')

/** Returns UCX's version, or a message that tells the user what is missing. The first call loads UCX's libraries. */
export function ucxReport(): { version: string } | { problem: string } {
  if (part.module === undefined) {
    return { problem: `${part.problem}; if UCX's headers are missing, install them first (Debian: apt-get install libucx-dev)` }
  }
  // Inside the user's process, UCX must not print, catch signals or hook memory functions.
  process.env['UCX_LOG_LEVEL'] ??= 'fatal'
  process.env['UCX_HANDLE_ERRORS'] ??= 'none'
  process.env['UCX_DEBUG_SIGNO'] ??= '0'
  process.env['UCX_MEM_EVENTS'] ??= 'no'
  process.env['UCX_WARN_UNUSED_ENV_VARS'] ??= 'no'
  // Each outbound link locks this many 8 KiB buffers. Far fewer are enough to announce a full ring.
  process.env['UCX_RC_RX_QUEUE_LEN'] ??= '1024'
  // This limits the send buffers too. A queue pair never has more than this in flight.
  process.env['UCX_RC_TX_BUFS_GROW'] ??= '256'
  // With a second path, as on NDR and on bonded ports, an endpoint's address no longer fits into rdma_cm's request.
  process.env['UCX_IB_NUM_PATHS'] ??= '1'
  // This allows several retransmissions before the watchdog ends the link. UCX's default of one second would allow none.
  process.env['UCX_RC_TIMEOUT'] ??= '130ms'
  return part.module.load()
}

/** @throws GradmeshError if UCX is not installed */
export function createUcxNode(options: UcxOptions, onEvent: (link: number, event: UcxEvent, message: string) => void): UcxNode {
  const report = ucxReport()
  if ('problem' in report) throw new GradmeshError(`RDMA is not available: ${report.problem}`)
  return new part.module!.UcxNode({ devices: 'all', ...options }, onEvent)
}
