import { type Logger, OverloadedError } from '../common/index.ts'
import type { Authority } from './admission/index.ts'
import type { Connections } from './connections.ts'
import type { Membership } from './membership/index.ts'
import type { MeshRecord, Records } from './records/index.ts'

/** The kind of the records that say that a node has left. The key is its peer id, and an empty payload withdraws the record. */
const DEPARTURE = 'departure'
/** The same for a node that was told to stop, and may return. */
const STOP = 'clean-stop'
/** How long a member that is down stays listed after the membership protocol has forgotten it. */
const ABSENCE_TTL_MS = 7 * 86_400_000

export interface AbsencesInit {
  authority: Pick<Authority, 'identity' | 'revoked'>
  membership: Pick<Membership, 'member'>
  connections: Pick<Connections, 'remembered' | 'lost'>
  records: Records
  logger: Logger
}

/**
 * Knows the members that are down and not in the membership view. The view starts empty after a restart and drops a dead member after half
 * an hour, but an operator must see that member until it returns or is removed.
 */
export class Absences {
  readonly #init: AbsencesInit
  readonly stop: () => void

  constructor(init: AbsencesInit) {
    this.#init = init
    const { records, authority } = init
    // A node that has left keeps its identity, and may join again.
    const withdraw = (record: MeshRecord | undefined): void => {
      if (record?.key === authority.identity.peer && record.payload.length > 0) this.#write(record.kind, new Uint8Array(0))
    }
    const subscriptions = [DEPARTURE, STOP].map(kind => {
      records.define(kind, { owner: 'self', kept: true })
      withdraw(records.get(kind, authority.identity.peer))
      return records.on(kind, withdraw)
    })
    this.stop = () => {
      for (const unsubscribe of subscriptions) unsubscribe()
    }
  }

  list(): { peer: string; addresses: string[] }[] {
    const { membership, connections } = this.#init
    const lost = connections.lost().filter(({ since }) => Date.now() - since < ABSENCE_TTL_MS)
    return [...connections.remembered(), ...lost]
      .filter(({ peer }) => membership.member(peer) === undefined && !this.isGone(peer))
      .map(({ peer, addresses }) => ({ peer, addresses }))
  }

  /** Whether a node has left or has been revoked. */
  isGone(peer: string): boolean {
    const { authority, membership, records } = this.#init
    const hasLeft = membership.member(peer)?.state === 'left' || (records.get(DEPARTURE, peer)?.payload.length ?? 0) > 0
    return hasLeft || authority.revoked(peer) !== undefined
  }

  /** Records that this node leaves. Unlike the leave notice, the record also reaches the members that are down now. */
  depart(): void {
    this.stop()
    this.#write(DEPARTURE, Uint8Array.of(1))
  }

  /** Records that this node stops on purpose. Its capabilities say so too, but they expire long before it is no longer listed. */
  announceStop(): void {
    this.stop()
    this.#write(STOP, Uint8Array.of(1))
  }

  hasAnnouncedStop(peer: string): boolean {
    return (this.#init.records.get(STOP, peer)?.payload.length ?? 0) > 0
  }

  #write(kind: string, payload: Uint8Array): void {
    const { records, authority, logger } = this.#init
    try {
      records.put(kind, authority.identity.peer, payload, { ttl: 2 * ABSENCE_TTL_MS })
    } catch (error) {
      if (!(error instanceof OverloadedError)) throw error
      logger.warn(`members that are down now may list this node as dead: ${error.message}`)
    }
  }
}
