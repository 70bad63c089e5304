import { createHash } from 'node:crypto'
import type { HeartbeatReply } from './definition.ts'
import type { GroupMember, Start } from './records.ts'

/** What all trainers of an asynchronous job are told of one another. Of a thousand trainers it is too much to be said with each sign of life. */
export class Roster {
  #founders: readonly string[] = []
  #members: readonly GroupMember[] = []
  #told: HeartbeatReply & { version: string } = { version: '' }

  /** @param version - of what the trainer knows: that is not said again */
  tell(founders: string[], { checkpoint }: Start, members: GroupMember[], version: string | undefined): HeartbeatReply {
    if (this.#founders !== founders || !sameMembers(this.#members, members)) {
      const peers = members
        .map(({ trainer, node, endpoints }) => ({ trainer, node, endpoints }))
        .sort((a, b) => (a.trainer < b.trainer ? -1 : a.trainer > b.trainer ? 1 : 0))
      const said = { founders, ...(checkpoint === undefined ? {} : { checkpoint }), peers }
      // By content: whoever takes the job over has the same.
      this.#told = { ...said, version: createHash('sha256').update(JSON.stringify(said)).digest('base64') }
    }
    this.#founders = founders
    this.#members = members
    return version === this.#told.version ? { version } : this.#told
  }
}

/** Those that have enrolled again are other objects. */
function sameMembers(some: readonly GroupMember[], others: readonly GroupMember[]): boolean {
  return some.length === others.length && some.every((member, i) => member === others[i] || sameAddresses(member, others[i]!))
}

function sameAddresses(a: GroupMember, b: GroupMember): boolean {
  return a.trainer === b.trainer && a.endpoints.length === b.endpoints.length && a.endpoints.every((e, i) => e === b.endpoints[i])
}
