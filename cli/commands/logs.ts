import type { Command } from 'commander'
import { plain } from '../../common/text/index.ts'
import type { Context } from '../context.ts'
import type { ControlClient } from '../control/client.ts'
import { otherNode } from '../control/discover.ts'
import { showJob } from '../follow.ts'
import { interruptible } from '../interrupt.ts'
import { nodeCommand } from '../options.ts'
import { HostLookup } from '../terminal/hosts.ts'

export function logsCommand(context: Context): Command {
  return nodeCommand('logs', "follow a job's progress, or what an actor says, from whichever node; Ctrl-C stops the following only")
    .argument('<job|actor>', "a job's id, as mesh jobs lists it, or NAME/KEY of an actor")
    .option('--no-follow', 'print what has been reported so far and end')
    .action(async (job, { node, follow }) => {
      // No job's id holds a slash, and every actor's address does.
      const isActor = job.includes('/')
      const { client } = await context.node(node, isActor ? {} : { job })
      await interruptible(
        context,
        abort => abort(),
        async signal => {
          if (isActor) return await showActor(context, client, job, follow, signal)
          await showJob({
            through: { service: client },
            job,
            output: context.output,
            live: follow,
            next: () => otherNode(context, job),
            signal
          })
        }
      )
    })
}

async function showActor(context: Context, client: ControlClient, address: string, live: boolean, signal: AbortSignal): Promise<void> {
  const hosts = new HostLookup(client)
  for await (const { node, time, level, text } of client.actors.logs(address, { live, signal })) {
    context.output.record({ type: 'line', address, node, time, level, text })
    // Further lines, such as those of a stack trace, are indented so that they cannot be mistaken for entries of their own.
    const [first, ...rest] = text.split('\n').map(plain)
    context.output.line(`${new Date(time).toISOString()} ${await hosts.name(node)} ${level === 'info' ? '' : `${level}: `}${first}`)
    for (const line of rest) context.output.line(`  ${line}`)
  }
}
