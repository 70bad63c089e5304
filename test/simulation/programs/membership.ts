import type { MembershipMessage } from '../../../mesh/membership/state.ts'
import type { Boot } from '../../../mesh/simulation/index.ts'
import { MemberPart, type MemberPartInit } from './member-part.ts'

export type MembershipProgramOptions = Omit<MemberPartInit, 'changed'>

/** A node that runs only the membership core. After a restart it also joins the members that it has met, as mesh/connections.ts does. */
export function membershipProgram(options: MembershipProgramOptions): Boot {
  const remembered = new Map<string, Set<string>>()
  return host => {
    const known = remembered.get(host.name) ?? new Set(options.seeds)
    remembered.set(host.name, known)
    const members = new MemberPart(host, { ...options, seeds: [...known], changed: (_, peer) => known.add(peer) })
    members.start()
    return {
      receive: (from, message) => members.receive(from, message as MembershipMessage),
      timer: id => members.run({ type: 'timer', id }),
      closed: peer => members.run({ type: 'hint', peer }),
      command(name, details) {
        if (name === 'vouch') members.run({ type: 'vouch', ...(details as { peer: string; forMs: number }) })
        if (name === 'leave') members.run({ type: 'leave', proof: new Uint8Array(0) })
      }
    }
  }
}
