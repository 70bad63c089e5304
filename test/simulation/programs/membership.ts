import type { MembershipMessage } from '../../../mesh/membership/state.ts'
import type { Boot } from '../../../mesh/simulation/index.ts'
import { MemberPart, type MemberPartInit } from './member-part.ts'

export type MembershipProgramOptions = Omit<MemberPartInit, 'changed'>

/** A node that runs only the membership core. */
export function membershipProgram(options: MembershipProgramOptions): Boot {
  return host => {
    const members = new MemberPart(host, options)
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
