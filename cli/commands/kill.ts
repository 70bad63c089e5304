import type { Command } from 'commander'
import type { Context } from '../context.ts'
import { nodeCommand } from '../options.ts'

export function killCommand(context: Context): Command {
  return nodeCommand('kill', 'stop a stuck actor; it keeps its committed state, and the next call activates it again')
    .argument('<actor>', "the actor's address, NAME/KEY")
    .action(async (actor: string, { node }: { node?: string }) => {
      const { client } = await context.node(node)
      const nodes = await client.actors.kill(actor)
      context.output.record({ type: 'killed', actor, nodes })
      context.output.line(nodes.length === 0 ? `${actor} is not active, so nothing was killed` : `the activation of ${actor} was killed`)
    })
}
