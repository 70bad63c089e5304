import type { Command } from 'commander'
import { plain } from '../../common/text/index.ts'
import type { Context } from '../context.ts'
import type { ControlClient } from '../control/client.ts'
import { otherNode } from '../control/discover.ts'
import { showJob } from '../follow.ts'
import { untilInterrupted } from '../interrupt.ts'
import { nodeCommand } from '../options.ts'
import { HostLookup } from '../terminal/hosts.ts'

export function logsCommand(context: Context): Command {
  return nodeCommand('logs', "follow a job's progress or an actor's log on any node; Ctrl-C does not stop the job")
    .argument('<job|actor>', "a job's id, as listed by mesh jobs, or an actor's address, NAME/KEY, or NAME/ for all its keys")
    .option('--no-follow', 'print the log so far and exit')
    .action(async (job, { node, follow }) => {
      // An actor's address always contains a slash, and a job id never does.
      const isActor = job.includes('/')
      const { client } = await context.node(node, isActor ? {} : { job })
      await untilInterrupted(context, async signal => {
        if (isActor) return await showActor(context, client, job, { live: follow, signal })
        await showJob({
          source: { service: client },
          job,
          output: context.output,
          live: follow,
          next: () => otherNode(context, job),
          signal
        })
      })
    })
}

/** Prints an actor's log. `since` leaves out older lines. */
export async function showActor(
  context: Context,
  client: ControlClient,
  address: string,
  { live, since = 0, signal }: { live: boolean; since?: number; signal: AbortSignal }
): Promise<void> {
  const hosts = new HostLookup(client)
  for await (const { node, time, level, text, actor } of client.actors.logs(address, { live, signal })) {
    if (time < since) continue
    context.output.record({ type: 'line', address: actor ?? address, node, time, level, text })
    // Further lines, such as those of a stack trace, are indented so that they cannot be mistaken for entries of their own.
    const [first, ...rest] = text.split('\n').map(plain)
    const source = `${await hosts.name(node)}${actor === undefined ? '' : ` ${plain(actor)}`}`
    context.output.line(`${new Date(time).toISOString()} ${source} ${level === 'info' ? '' : `${level}: `}${first}`)
    for (const line of rest) context.output.line(`  ${line}`)
  }
}
