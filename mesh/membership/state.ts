import type { CancelTimer, Rng, Send, SetTimer, TimerEvent } from '../../common/index.ts'
import { hash32 } from '../../common/index.ts'
import { Broadcasts } from './broadcasts.ts'
import { type MemberRecord, type MemberState, noBytes } from './record.ts'
import type { MembershipSettings } from './settings.ts'

/** A membership message in memory. `epoch` and `incarnation` are the sender's. */
export type MembershipMessage = { epoch: number; incarnation: number; records: MemberRecord[] } & (
  | { kind: 'ping'; probe: number }
  /** `target` is set if a relay is forwarding the target's ack. */
  | { kind: 'ack'; probe: number; target: string }
  /** Asks a relay to ping `target`. */
  | { kind: 'ask'; probe: number; target: string }
  /** The relay received the request, but the target has not answered yet. */
  | { kind: 'nack'; probe: number; target: string }
  | { kind: 'news' }
  | { kind: 'digest'; digest: number }
  /** A part of a full view. `reply` on the last part requests the receiver's view. */
  | { kind: 'state'; reply: boolean }
)

/** A change in a member's state. A restart is reported as `dead` for the old epoch, followed by `joined`. */
export type Change = 'joined' | 'alive' | 'suspect' | 'dead' | 'left' | 'updated' | 'forgotten'

export interface Notify {
  type: 'notify'
  change: Change
  member: MemberRecord
}

/** Requests a connection to a member that is considered dead. Once it sends any message, it is told so and can refute that. */
export interface Reconnect {
  type: 'reconnect'
  peer: string
  addresses: string[]
}

export type MembershipEffect = Send<MembershipMessage> | SetTimer | CancelTimer | Notify | Reconnect

export type MembershipEvent =
  | TimerEvent
  | { type: 'start' }
  | { type: 'message'; from: string; message: MembershipMessage }
  /** Exchange views with these peers, retrying until each of them answers. */
  | { type: 'join'; peers: string[] }
  /** The connection to the peer has closed, so probe it immediately. */
  | { type: 'hint'; peer: string }
  /** The peer's port refused a connection while this was the peer's epoch and incarnation, so its process has probably ended. */
  | { type: 'refused'; peer: string; epoch: number; incarnation: number }
  /** There is reason to think that a suspect is only slow, so it is not declared dead within this time. */
  | { type: 'vouch'; peer: string; forMs: number }
  | { type: 'addresses'; addresses: string[] }
  | { type: 'leave'; proof: Uint8Array }

/** A member's record together with this node's local information about it. */
export interface MemberEntry extends MemberRecord {
  /** When `state` was entered. */
  since: number
  suspicion?: Suspicion
  /** When the last message from the member arrived. */
  heard: number
  /** When to try to reach the member again, if it is dead. */
  nextTry: number
}

export interface Suspicion {
  start: number
  /** The nodes that suspect the member, which may include this node. */
  by: Set<string>
  /** Whether the member's port has refused a connection from this node. */
  refused: boolean
  /** Unless its port refuses connections, the member is not declared dead before this time. */
  vouchedUntil?: number
  due: number
  defers: number
}

/** A ping from this node that is waiting for its ack. */
export interface Probe {
  id: number
  peer: string
  directDue: number
  verdictDue: number
  /** The number of relays that were asked. It is 0 until the direct timeout. */
  asked: number
  nacks: number
  defers: number
}

/** A ping that this node has sent as a relay for another member. */
export interface RelayedProbe {
  origin: string
  originProbe: number
  target: string
  nackDue: number
  forgetDue: number
  nacked: boolean
}

export interface MembershipState {
  settings: MembershipSettings
  self: MemberRecord
  members: Map<string, MemberEntry>
  /** The live members in the order of the current probe cycle. It may still contain members that are no longer live. */
  order: string[]
  cursor: number
  /** The number of alive and suspect members, excluding this node. */
  liveCount: number
  /** Sum over the live members and this node of a hash of (peer, epoch, incarnation), mod 2³². */
  digest: number
  probes: Map<number, Probe>
  probing: Map<string, number>
  asked: Map<number, RelayedProbe>
  suspects: Set<string>
  dead: Set<string>
  /** The peers that were passed to `join` and have not answered yet. */
  joining: Map<string, { nextTry: number; tries: number }>
  broadcasts: Broadcasts
  nextProbe: number
  health: number
  nextRound: number
  nextSync: number
  nextReconnect: number
  nextForget: number
  /** When the wake timer is due; Infinity while not running. */
  wakeAt: number
  running: boolean
}

export interface MembershipInit {
  self: string
  /** Identifies this run of the process. It must be greater than in all earlier runs, such as the milliseconds since 1970. */
  epoch: number
  addresses?: string[]
  version?: Uint8Array
  settings: MembershipSettings
}

export function createMembershipState(init: MembershipInit): MembershipState {
  const self: MemberRecord = {
    peer: init.self,
    epoch: init.epoch,
    incarnation: 0,
    state: 'alive',
    addresses: init.addresses ?? [],
    version: init.version ?? noBytes,
    by: '',
    proof: noBytes
  }
  return {
    settings: init.settings,
    self,
    members: new Map(),
    order: [],
    cursor: 0,
    liveCount: 0,
    digest: memberHash(self),
    probes: new Map(),
    probing: new Map(),
    asked: new Map(),
    suspects: new Set(),
    dead: new Set(),
    joining: new Map(),
    broadcasts: new Broadcasts(),
    nextProbe: 1,
    health: 0,
    nextRound: Number.POSITIVE_INFINITY,
    nextSync: Number.POSITIVE_INFINITY,
    nextReconnect: Number.POSITIVE_INFINITY,
    nextForget: Number.POSITIVE_INFINITY,
    wakeAt: Number.POSITIVE_INFINITY,
    running: false
  }
}

export function isLive(state: MemberState): boolean {
  return state === 'alive' || state === 'suspect'
}

/** Returns the number of live members in this node's view, including itself. */
export function meshSize(s: MembershipState): number {
  return s.liveCount + 1
}

/** Returns the record to send for a member. Unless `whole` is set, suspect and dead records omit the addresses and the version. */
export function recordOf(m: MemberRecord, whole: boolean): MemberRecord {
  const bare = !whole && (m.state === 'suspect' || m.state === 'dead')
  return {
    peer: m.peer,
    epoch: m.epoch,
    incarnation: m.incarnation,
    state: m.state,
    addresses: bare ? [] : m.addresses,
    version: bare ? noBytes : m.version,
    by: m.by,
    proof: m.proof
  }
}

export function memberHash(m: { peer: string; epoch: number; incarnation: number }): number {
  return hash32(m.peer, hash32(`${m.epoch}/${m.incarnation}`))
}

/** Runs `change`, which modifies the record `m`, and updates the digest and the live count to match. */
export function updateRecord(s: MembershipState, m: MemberRecord, change: () => void): void {
  if (isLive(m.state)) s.digest = (s.digest - memberHash(m)) >>> 0
  const before = isLive(m.state)
  change()
  const after = isLive(m.state)
  if (after) s.digest = (s.digest + memberHash(m)) >>> 0
  if (m !== s.self) s.liveCount += Number(after) - Number(before)
}

/** Picks up to `count` distinct live members at random, except those that `skip` matches. The cost does not depend on the mesh's size. */
export function pickLive(s: MembershipState, count: number, random: Rng, skip: (peer: string) => boolean): string[] {
  const picked = new Set<string>()
  const { order } = s
  if (order.length === 0) return []
  if (order.length <= count * 4) {
    // With few members, scan all of them from a random position.
    const from = random.int(order.length)
    for (let i = 0; i < order.length && picked.size < count; i++) {
      const peer = order[(from + i) % order.length]!
      if (isPickable(s, peer, skip)) picked.add(peer)
    }
    return [...picked]
  }
  for (let tries = 0; tries < count * 8 && picked.size < count; tries++) {
    const peer = order[random.int(order.length)]!
    if (isPickable(s, peer, skip)) picked.add(peer)
  }
  return [...picked]
}

function isPickable(s: MembershipState, peer: string, skip: (peer: string) => boolean): boolean {
  const m = s.members.get(peer)
  return m !== undefined && isLive(m.state) && !skip(peer)
}
