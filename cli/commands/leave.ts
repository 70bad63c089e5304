import type { Command } from 'commander'
import { InvalidParametersError } from '../../common/index.ts'
import type { Context } from '../context.ts'
import { nodeCommand } from '../options.ts'
import { localNode } from '../terminal/hosts.ts'

export function leaveCommand(context: Context): Command {
  return nodeCommand('leave', 'make a node leave its mesh permanently: stop its trainers and delete its membership').action(
    async ({ node }) => {
      // The embedded node of a running `mesh train` has no membership to give up, and it ends with that command.
      const { client, name } = await context.node(node, { embedded: false })
      if (client.isRemote && node === undefined)
        throw new InvalidParametersError(`no node runs on this machine; to make the node at ${name} leave, pass --node ${name}`)
      await client.leave()
      context.output.record({ type: 'left', node: name })
      context.output.line(`${localNode(name)} has left its mesh`)
    }
  )
}
