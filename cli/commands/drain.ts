import { setTimeout as sleep } from 'node:timers/promises'
import type { Command } from 'commander'
import { GradmeshError, InvalidParametersError } from '../../common/index.ts'
import { duration } from '../../common/options/index.ts'
import { plain, quote } from '../../common/text/index.ts'
import type { NodeService } from '../../node/service-types.ts'
import type { Context } from '../context.ts'
import { untilInterrupted } from '../interrupt.ts'
import { atNode, nodeCommand } from '../options.ts'

const POLL_INTERVAL_MS = 1000

interface Flags {
  node?: string
  deadline?: number
  detach?: boolean
  undo?: boolean
}

export function drainCommand(context: Context): Command {
  return nodeCommand('drain', 'move the jobs off a node for maintenance, and wait until it may stop (docs/deploy/maintenance.md)')
    .argument('<host>', "the node's host as shown by mesh status, its hostname or address, or a unique prefix or suffix of its peer id")
    .flag(
      '--deadline <time>',
      'after this long, such as 2h or 0s, also move the jobs that lose work by that',
      duration(0, 365 * 86_400_000)
    )
    .option('--detach', 'return at once instead of waiting')
    .option('--undo', 'let the node run jobs again')
    .action(async (name: string, { node, deadline, detach, undo }: Flags) => {
      const { output, mesh } = context
      if (undo && deadline !== undefined) throw new InvalidParametersError('--undo cannot be combined with --deadline')
      const { client } = await context.node(node, { embedded: false })
      const { peer, host } = await client.drain(name, { deadline, undo })
      if (undo) {
        output.record({ type: 'drain', peer, state: 'undone', waits: [] })
        return output.line(`${plain(host)} runs jobs again`)
      }
      output.line(`${plain(host)} gets no new jobs until you run: ${mesh} drain ${quote(name)} --undo${atNode(node)}`)
      const mayStop = await untilInterrupted(context, signal => follow(context, client, peer, detach === true, signal))
      if (mayStop) output.line(`${plain(host)} may stop now`)
    })
}

/** Prints what the node waits for whenever that changes. Returns whether the node may stop. */
async function follow({ output }: Context, client: NodeService, peer: string, once: boolean, signal: AbortSignal): Promise<boolean> {
  const warned = new Set<string>()
  let before: string[] | undefined
  for (;;) {
    // A job may have been starting on the node when the drain began.
    await sleep(POLL_INTERVAL_MS, undefined, { signal })
    const member = (await client.status({ signal })).members.find(member => member.peer === peer)
    if (member?.drain === undefined) throw new GradmeshError('the drain has been undone, or the node has left the mesh')
    const { waits, warnings } = member.drain
    for (const warning of warnings) if (!warned.has(warning)) output.warn(warning)
    for (const warning of warnings) warned.add(warning)
    if (before?.join() !== waits.join()) output.record({ type: 'drain', peer, state: waits.length === 0 ? 'drained' : 'draining', waits })
    for (const wait of waits) if (!before?.includes(wait)) output.line(`waiting: ${plain(wait)}`)
    before = waits
    if (waits.length === 0 || once) return waits.length === 0
  }
}
