import { createHash } from 'node:crypto'
import type { HeartbeatReply } from '../actors.ts'
import type { GroupMember, Start } from '../records.ts'

type Listed = GroupMember & { follows?: boolean | undefined }

/** The list of an asynchronous job's trainers. It is versioned, because it can be too large for every heartbeat reply. */
export class Roster {
  #initialMembers: readonly string[] = []
  #members: readonly Listed[] = []
  #told: HeartbeatReply & { version: string } = { version: '' }

  /** @param version - the version that the trainer has; if it is current, only the version is returned */
  tell(initialMembers: string[], { checkpoint }: Start, members: Listed[], version: string | undefined): HeartbeatReply {
    if (this.#initialMembers !== initialMembers || !sameMembers(this.#members, members)) {
      const peers = members
        .map(({ trainer, node, slot, endpoints, follows }) => ({ trainer, node, slot, endpoints, ...(follows && { follows }) }))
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
function sameMembers(some: readonly Listed[], others: readonly Listed[]): boolean {
  if (some === others) return true
  return some.length === others.length && some.every((member, i) => member === others[i] || sameEntries(member, others[i]!))
}

function sameEntries(a: Listed, b: Listed): boolean {
  if (a.follows !== b.follows) return false
  return a.trainer === b.trainer && a.endpoints.length === b.endpoints.length && a.endpoints.every((e, i) => e === b.endpoints[i])
}
