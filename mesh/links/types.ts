import { z } from 'zod'

/** `blocked` means that nothing answered, and `refused` that a host or a firewall rejected the connection. */
const portState = z.enum(['open', 'blocked', 'refused'])
const portTest = z.object({ port: z.int().min(0).max(65_535), state: portState })
const size = z.int().positive()

export type PortState = z.infer<typeof portState>

/** What a node finds out about its link to a peer. A value that it could not measure is absent. */
export const measurementSchema = z.object({
  /** Whether control messages between the two nodes pass through a relay. */
  relayed: z.boolean().optional(),
  /** Whether this node can dial the peer's own port. */
  nodePort: portTest.optional(),
  /** Whether this node can dial a sample of the ports on which the peer's trainers listen. */
  gradientPorts: z.array(portTest).max(8).optional(),
  /** The peer's `--bulk-ports`. Without it, its trainers listen on any free port. */
  bulkPorts: z.tuple([size, size]).optional(),
  roundTripMs: z.number().nonnegative().optional(),
  /** The rate at which this node can send to the peer, in Mbit/s of payload. */
  mbps: z.number().positive().optional(),
  /** `tcp` is a new connection to a gradient port. `control` is the nodes' own connection, which may be slower than the link. */
  measuredOver: z.enum(['tcp', 'control']).optional(),
  /** The size of the largest IP packet that reaches the peer. */
  mtu: size.optional(),
  /** Whether larger packets are sent but silently dropped, which makes connections hang. */
  dropsLargePackets: z.boolean().optional(),
  /** How far the peer's clock is ahead of this node's. */
  clockOffsetMs: z.number().optional(),
  /** Why the measurement is incomplete. */
  error: z.string().max(1000).optional()
})

export type Measurement = z.infer<typeof measurementSchema>

/** One direction between two nodes, which are given by their peer ids. */
export interface Link extends Measurement {
  from: string
  to: string
}

export interface LinkNode {
  peer: string
  /** The node's name in messages. */
  host: string
  state: 'ready' | 'unreachable'
  /** Present if the node and its trainers can be reached through relays. */
  behindNat?: true
  /** Why the node is unreachable. */
  error?: string
}

/** Something that needs an operator. The members are those of a finding of `mesh doctor`. */
export interface LinkProblem {
  check: 'member' | 'link' | 'node port' | 'gradient ports' | 'relay' | 'mtu' | 'clock'
  /** `broken` means that a job across these nodes would fail or hang. */
  standing: 'lacks' | 'broken'
  message: string
  /** The port to open or the setting to change. */
  mend?: string
}

export interface LinkReport {
  nodes: LinkNode[]
  links: Link[]
  problems: LinkProblem[]
}

export interface MeasureLinksOptions {
  /** The peer ids of the nodes to test. @default all members that have not left */
  nodes?: string[]
  /** Tests each node against at most this many others. @default all */
  partners?: number
  signal?: AbortSignal
}
