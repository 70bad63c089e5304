import { GradmeshError } from '../common/index.ts'
import { loadPart } from './addon.ts'

/** What happened to a link: its rings are there; it works in both directions; the other side published or consumed; it is of no use any more. */
export type UcxEvent = 'made' | 'open' | 'moved' | 'failed'

/** Links that may have the same rings. */
export const MAX_RAILS = 8

/** What the other side said of its end of a link, and how the two come together. */
export interface UcxMeeting {
  link: number
  token: Uint8Array
  /** Of its landing ring. */
  address: bigint
  key: Uint8Array
  /** IP address and port to connect to; an empty address: wait to be connected. */
  to: string
  port: number
  /** IP address to connect from; empty: any. */
  from: string
  /** Which one this is, from 0, of so many links that have the same rings: it puts that stripe of what is published, and checks that of what comes. */
  rail: number
  rails: number
}

/** A worker of UCX on a thread of its own, listening for other workers; see src/ucx/worker.h. Links are numbered by the caller. */
export interface UcxNode {
  /** Known once a link is made. */
  readonly port: number
  /** Registrations, endpoints and their workers that are not given back yet. */
  readonly held: number
  /** Whether something of a link that has ended is still to be given back. */
  readonly releasing: boolean
  /**
   * Register two rings, and start UCX with the first of them: then comes `made` or `failed`.
   *
   * @param token - 16 random bytes; who connects without having been told of them is turned away
   */
  make(link: number, ringBytes: number, token: Uint8Array): void
  /** Likewise, with the rings and registrations of link `first`: a further rail. */
  makeBeside(link: number, first: number, token: Uint8Array): void
  /** The rings of a link that is made. `in` is written by the other side, into its copy of which `out` is put. */
  rings(link: number): { out: ArrayBuffer; in: ArrayBuffer; address: bigint; key: Uint8Array }
  /** Then comes `open` or `failed`. */
  meet(link: number, meeting: UcxMeeting): void
  publish(link: number, head: number): void
  consume(link: number, position: number): void
  peerHead(link: number): number
  peerConsumed(link: number): number
  starve(link: number, yes: boolean): void
  release(link: number): void
  close(): void
}

export interface UcxOptions {
  /** UCX_TLS, whatever the environment says. */
  transports: string
  /** UCX_SOCKADDR_TLS_PRIORITY, where the environment does not set it. */
  priority: string
  /** Address to listen on. */
  address: string
  /** A link on which something is owed and nothing moves for so long has failed, ms. */
  watchdog: number
}

interface UcxPart {
  load(): { version: string } | { problem: string }
  UcxNode: new (options: UcxOptions, onEvent: (link: number, event: UcxEvent, message: string) => void) => UcxNode
}

const part = loadPart<UcxPart>('ucx')

/** UCX as it is here. Its libraries are looked for at the first call. @returns its version, or in words for a user what is missing */
export function ucxReport(): { version: string } | { problem: string } {
  if (part.module === undefined) {
    return { problem: `${part.problem}; where UCX's headers are absent, install them first (Debian: apt-get install libucx-dev)` }
  }
  // A library in somebody's process prints nothing, catches no signals and replaces no functions.
  process.env['UCX_LOG_LEVEL'] ??= 'fatal'
  process.env['UCX_HANDLE_ERRORS'] ??= 'none'
  process.env['UCX_MEM_EVENTS'] ??= 'no'
  process.env['UCX_WARN_UNUSED_ENV_VARS'] ??= 'no'
  // Buffers of 8 KiB, locked, for each link that this side connects. What fits into a ring is announced by far fewer.
  process.env['UCX_RC_RX_QUEUE_LEN'] ??= '1024'
  // Likewise for what is sent: a queue pair has no more under way at a time.
  process.env['UCX_RC_TX_BUFS_GROW'] ??= '256'
  // With a second path, as on NDR and on bonded ports, an endpoint's address no longer fits into rdma_cm's request.
  process.env['UCX_IB_NUM_PATHS'] ??= '1'
  // A packet that is lost is sent again several times before the watchdog ends its link, which UCX's own second would not allow once.
  process.env['UCX_RC_TIMEOUT'] ??= '130ms'
  return part.module.load()
}

/** @throws GradmeshError when UCX is absent */
export function createUcxNode(options: UcxOptions, onEvent: (link: number, event: UcxEvent, message: string) => void): UcxNode {
  const report = ucxReport()
  if ('problem' in report) throw new GradmeshError(`RDMA is absent: ${report.problem}`)
  return new part.module!.UcxNode(options, onEvent)
}
