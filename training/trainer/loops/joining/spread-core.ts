// Plans how a state reaches many trainers. Those that have copied it pass it on, so the time grows with the logarithm of their number.
import type { GroupMember } from '../../../../jobs/records.ts'

/** A sender serves at most this many receivers. Each level of the tree also hashes and loads the state, so a binary one is no faster. */
const FAN_OUT = 4

/** Returns the sender of each receiver. Each level of the tree is divided evenly among the one before it, and the first among `holders`. */
export function sendersOf(holders: readonly string[], receivers: readonly string[]): Map<string, string> {
  const senders = new Map<string, string>()
  for (let level = holders; level.length > 0;) {
    const next = receivers.slice(senders.size, senders.size + FAN_OUT * level.length)
    for (const [i, receiver] of next.entries()) senders.set(receiver, level[i % level.length])
    level = next
  }
  return senders
}

type Member = Pick<GroupMember, 'trainer' | 'node'>

/**
 * Returns, by node, the member that passes the state on to that node's trainers. A node without an entry copies from the holders. The tree
 * is one of nodes, because a node's trainers share its link, and may share one copy in memory.
 */
export function forwardersOf(members: readonly Member[], holders: readonly Member[]): Map<string, string> {
  const holding = new Set(holders.map(({ node }) => node))
  const lacking = new Map(members.filter(({ node }) => !holding.has(node)).map(({ node, trainer }) => [node, trainer]))
  const senders = [...sendersOf([...holding], [...lacking.keys()])]
  return new Map(senders.filter(([, sender]) => lacking.has(sender)).map(([node, sender]) => [node, lacking.get(sender)!]))
}
