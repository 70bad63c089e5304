import { type Command, Option } from 'commander'
import { plain, table, time } from '../../common/text/index.ts'
import type { Context } from '../context.ts'
import { nodeCommand } from '../options.ts'
import { HostLookup } from '../terminal/hosts.ts'

/** Users copy the address of a per-device actor from this list, so it stays whole and on one line. */
const PER_DEVICE = /^[^/]+\/\w+\/[cg]pu:\d+$/

export function actorsCommand(context: Context): Command {
  const command = nodeCommand('actors', 'list the active actors on all nodes of the mesh')
  command.addOption(new Option('--private-node <python>').hideHelp())
  return command.action(async ({ node, privateNode }) => {
    if (privateNode !== undefined) return await (await import('../private-node.ts')).runPrivateNode(context, privateNode)
    const { client } = await context.node(node)
    const actors = await client.actors.actors()
    for (const actor of actors) context.output.record({ type: 'actor', ...actor })
    if (actors.length === 0) context.output.line('no actor is active; a call activates one')
    else if (!context.output.json) {
      const host = await new HostLookup(client).namesOf(actors.map(actor => actor.node))
      const rows = actors.map(({ address, node: at, version, epoch, busy, idle }) => [
        // The keys of built-in actors contain the id of their node.
        plain(version === null && !PER_DEVICE.test(address) ? address.replace(at, () => host(at).split(' ')[0] as string) : address),
        host(at),
        version === null ? '-' : version.slice(-8),
        epoch === 0 ? '-' : String(epoch),
        busy ? 'busy' : `idle ${time(idle)}`
      ])
      const fold = ['EPOCH', 'VERSION', ...(actors.some(({ address }) => PER_DEVICE.test(address)) ? ['STATE', 'HOST'] : [])]
      const layout = { columns: context.output.columns, fold }
      context.output.lines(table(['ACTOR', 'HOST', 'VERSION', 'EPOCH', 'STATE'], rows, layout))
    }
  })
}
