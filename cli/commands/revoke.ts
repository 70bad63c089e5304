import type { Command } from 'commander'
import type { Context } from '../context.ts'
import { nodeCommand } from '../options.ts'
import { HostLookup } from '../terminal/hosts.ts'

export function revokeCommand(context: Context): Command {
  return nodeCommand('revoke', 'permanently remove a node from the mesh, for example one that was lost or stolen')
    .argument('<peer>', "the node's host as shown by mesh status, its hostname or address, or a unique prefix or suffix of its peer id")
    .action(async (name, { node }) => {
      const { client } = await context.node(node)
      const peer = await client.revoke(name)
      context.output.record({ type: 'revoked', peer })
      const host = await new HostLookup(client).name(peer)
      context.output.line(`${host} is no longer a member; anyone with a valid invite or the shared key can still join as a new node`)
    })
}
