import type { Command } from 'commander'
import { InvalidParametersError } from '../../common/index.ts'
import { plain } from '../../common/text/index.ts'
import type { Context } from '../context.ts'
import type { ControlClient } from '../control/client.ts'
import { knowsJob, otherNode } from '../control/discover.ts'
import { showJob } from '../follow.ts'
import { untilInterrupted } from '../interrupt.ts'
import { nodeCommand, text } from '../options.ts'
import { HostLookup } from '../terminal/hosts.ts'
import { ALL_TRAINERS_FLAG, ScriptView } from '../terminal/script-view.ts'

export function logsCommand(context: Context): Command {
  return nodeCommand('logs', "follow a job's progress or an actor's log on any node; Ctrl-C does not stop the job")
    .argument('<job|actor>', "a job's id, name or OWNER/NAME, or an actor's address, NAME/KEY, or NAME/ for all its keys")
    .option('--no-follow', 'print the log so far and exit')
    .option(...ALL_TRAINERS_FLAG)
    .option('--whole', "print all that a script has printed so far, from each trainer's file, and exit")
    .flag('--trainer <name>', 'like --whole, for one trainer, such as gpu1-gpu-0', text)
    .action(async (job, { node, follow, allTrainers, whole, trainer }) => {
      const { client } = await context.node(node, { job })
      const isActor = await namesActor(client, job)
      if (isActor && (allTrainers || whole || trainer !== undefined))
        throw new InvalidParametersError('--all-trainers, --whole and --trainer apply to jobs, not to actors')
      await untilInterrupted(context, async signal => {
        if (isActor) return await showActor(context, client, job, { live: follow, signal })
        if (whole || trainer !== undefined) return await showWholeOutput(context, client, job, trainer, signal)
        await showJob({
          source: { service: client },
          job,
          output: context.output,
          script: new ScriptView(context.output, allTrainers),
          live: follow,
          next: () => otherNode(context, job),
          signal
        })
      })
    })
}

/** Tells an actor's NAME/KEY from a job's OWNER/NAME. If both exist, the actor is meant, because the job also has an id. */
async function namesActor(client: ControlClient, name: string): Promise<boolean> {
  if (!name.includes('/')) return false
  if (!(await knowsJob(client, name))) return true
  const deployments = await client.actors.deployments()
  return deployments.some(deployment => name.startsWith(`${deployment.name}/`))
}

/** Prints the files with a script's output, each below its trainer's name. @param only - the one trainer to print, without its name */
async function showWholeOutput({ output }: Context, client: ControlClient, job: string, only: string | undefined, signal: AbortSignal) {
  const trainers = new Set<string>()
  let rest = ''
  for await (const piece of client.output(job, { signal })) {
    if (piece.type === 'warning') {
      output.warn(piece.message)
      continue
    }
    if (!trainers.has(piece.trainer)) {
      rest = ''
      if (only === undefined) output.line(`${trainers.size > 0 ? '\n' : ''}==> ${plain(piece.trainer)} <==`)
    }
    trainers.add(piece.trainer)
    if (only !== undefined && piece.trainer !== only) continue
    output.record(piece)
    const lines = (rest + piece.text).split('\n')
    rest = lines.pop()!
    if (lines.length > 0) output.line(lines.map(line => output.foreign(line)).join('\n'))
  }
  if (trainers.size === 0) output.warn(`no running node has output of a script for job ${job}`)
  else if (only !== undefined && !trainers.has(only))
    throw new InvalidParametersError(`job ${job} has no output of a trainer named '${only}'; use one of ${[...trainers].join(', ')}`)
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
