import type { Command } from 'commander'
import type { Context } from '../context.ts'
import { nodeCommand } from '../options.ts'
import { HostLookup } from '../terminal/hosts.ts'

export function revokeCommand(context: Context): Command {
  return nodeCommand('revoke', 'put a node out of the mesh for good: one that was lost or stolen, or should not have joined')
    .argument('<peer>', 'its host as mesh status shows it, its hostname or address, or its peer id (a unique beginning or end is enough)')
    .action(async (name, { node }) => {
      const { client } = await context.node(node)
      const peer = await client.revoke(name)
      context.output.record({ type: 'revoked', peer })
      const host = await new HostLookup(client).name(peer)
      context.output.line(`${host} is no longer a member; anyone with a valid invite or the shared key can still join as a new node`)
    })
}
