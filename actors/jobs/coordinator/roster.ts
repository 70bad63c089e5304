import { createHash } from 'node:crypto'
import type { HeartbeatReply } from '../actors.ts'
import type { GroupMember, Start } from '../records.ts'

/** The list of an asynchronous job's trainers. It is versioned, because it can be too large for every heartbeat reply. */
export class Roster {
  #initialMembers: readonly string[] = []
  #members: readonly GroupMember[] = []
  #told: HeartbeatReply & { version: string } = { version: '' }

  /** @param version - the version that the trainer has; if it is current, only the version is returned */
  tell(initialMembers: string[], { checkpoint }: Start, members: GroupMember[], version: string | undefined): HeartbeatReply {
    if (this.#initialMembers !== initialMembers || !sameMembers(this.#members, members)) {
      const peers = members
        .map(({ trainer, node, endpoints }) => ({ trainer, node, endpoints }))
        .sort((a, b) => (a.trainer < b.trainer ? -1 : a.trainer > b.trainer ? 1 : 0))
      const said = { founders: initialMembers, ...(checkpoint === undefined ? {} : { checkpoint }), peers }
      // The version is a hash of the content, so it stays the same when another coordinator takes over.
      this.#told = { ...said, version: createHash('sha256').update(JSON.stringify(said)).digest('base64') }
    }
    this.#initialMembers = initialMembers
    this.#members = members
    return version === this.#told.version ? { version } : this.#told
  }
}

/** Compares by value, because each heartbeat brings a new object. */
function sameMembers(some: readonly GroupMember[], others: readonly GroupMember[]): boolean {
  return some.length === others.length && some.every((member, i) => member === others[i] || sameAddresses(member, others[i]!))
}

function sameAddresses(a: GroupMember, b: GroupMember): boolean {
  return a.trainer === b.trainer && a.endpoints.length === b.endpoints.length && a.endpoints.every((e, i) => e === b.endpoints[i])
}
