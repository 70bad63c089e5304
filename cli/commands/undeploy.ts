import type { Command } from 'commander'
import type { Context } from '../context.ts'
import { nodeCommand } from '../options.ts'

export function undeployCommand(context: Context): Command {
  return nodeCommand('undeploy', "stop a deployment's actors; their persistent state is kept for a later deployment")
    .argument('<name>', "the deployment's name, as listed by mesh ps")
    .action(async (name, { node }) => {
      const { client } = await context.node(node)
      const result = await client.actors.undeploy(name)
      context.output.record({ type: 'undeployed', name, ...result })
      context.output.line(`${name} is no longer deployed, known to ${result.known} of ${result.members}`)
    })
}
