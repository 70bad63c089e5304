import { Argument, type Command } from 'commander'
import { plain } from '../../common/text/index.ts'
import type { Context } from '../context.ts'
import { nodeCommand } from '../options.ts'

export function allowCommand(context: Context): Command {
  return nodeCommand('allow', "let jobs install Python packages on this machine's running node (docs/train/environment.md)")
    .addArgument(new Argument('<permission>', 'what to allow, as mesh join --allow-requirements does').choices(['requirements']))
    .action(async (permission: string, { node }: { node?: string }) => {
      const { client } = await context.node(node, { embedded: false })
      const { host } = await client.allowRequirements()
      context.output.record({ type: 'allowed', permission, host })
      context.output.line(`${plain(host)} installs the packages of jobs until it stops; to keep that, start it with --allow-requirements`)
    })
}
