import type { Env } from '../../common/index.ts'
import { send } from './merge-core.ts'
import { MAX_RECORDS_PER_MESSAGE } from './record.ts'
import { type MembershipEffect, type MembershipState, pickLive, recordOf } from './state.ts'

/** How many times a peer that was passed to `join` is contacted before giving up. */
const JOIN_TRIES = 60
/** The time between those attempts. */
const JOIN_INTERVAL_MS = 1000
/** The maximum number of peers that are being joined at once. */
const MAX_JOINING = 256

/**
 * Compares views with a random member. It sends a hash of the live members, and full views are only exchanged if the hashes differ. In a
 * stable mesh of any size, this costs one small message.
 */
export function syncRound(s: MembershipState, env: Env, out: MembershipEffect[]): void {
  for (const peer of pickLive(s, 1, env.random, () => false)) sendDigest(s, peer, out)
}

export function sendDigest(s: MembershipState, to: string, out: MembershipEffect[]): void {
  send(s, to, { kind: 'digest', digest: s.digest, records: [recordOf(s.self, true)] }, out)
}

export function onDigest(s: MembershipState, from: string, digest: number, out: MembershipEffect[]): void {
  if (digest !== s.digest) sendState(s, from, true, out)
}

/** Sends the full view in parts that can be merged independently. */
export function sendState(s: MembershipState, to: string, reply: boolean, out: MembershipEffect[]): void {
  let records = [recordOf(s.self, true)]
  for (const m of s.members.values()) {
    records.push(recordOf(m, true))
    if (records.length === MAX_RECORDS_PER_MESSAGE) {
      send(s, to, { kind: 'state', reply: false, records }, out)
      records = []
    }
  }
  if (records.length > 0 || reply) send(s, to, { kind: 'state', reply, records }, out)
}

export function onJoin(s: MembershipState, peers: string[], env: Env, out: MembershipEffect[]): void {
  for (const peer of peers) {
    if (peer === s.self.peer) continue
    if (!s.joining.has(peer) && s.joining.size >= MAX_JOINING) continue
    s.joining.set(peer, { nextTry: env.now, tries: 0 })
  }
  joinRound(s, env, out)
}

/** Contacts the peers that were passed to `join` and have not answered yet. */
export function joinRound(s: MembershipState, env: Env, out: MembershipEffect[]): void {
  for (const [peer, entry] of s.joining) {
    if (entry.nextTry > env.now) continue
    if (entry.tries >= JOIN_TRIES) {
      s.joining.delete(peer)
      continue
    }
    entry.tries++
    entry.nextTry = env.now + JOIN_INTERVAL_MS
    sendState(s, peer, true, out)
  }
}
