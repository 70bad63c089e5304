import type { Command } from 'commander'
import type { PathGrant, Policy } from '../../actors/index.ts'
import { InvalidParametersError } from '../../common/index.ts'
import { integer, number } from '../../common/options/index.ts'
import { plain } from '../../common/text/index.ts'
import type { Context } from '../context.ts'
import { nodeCommand } from '../options.ts'

export function policyCommand(context: Context): Command {
  return nodeCommand(
    'policy',
    'show or change the permissions and limits of deployed actors; changes apply to running actors on every node'
  )
    .flag('--network <names>', 'actors that may use the network, comma-separated; pass an empty string for none', items)
    .flag('--child-processes <names>', 'actors that may start child processes, which are not sandboxed', items)
    .flag('--addons <names>', 'actors that may load native addons, which are not sandboxed', items)
    .flag('--jobs <names>', 'actors that may submit, watch and stop training jobs', items)
    .flag('--read <name=path,…>', 'files and folders that the named actors may read', paths)
    .flag('--write <name=path,…>', 'files and folders that the named actors may read and write', paths)
    .option('--add', 'add to the current grants instead of replacing each list that is given')
    .flag('--memory <MiB>', 'limit on resident memory per process', integer(100, 1048576))
    .flag('--processors <n>', 'limit on CPU cores per process, averaged over a minute', number({ above: 0, to: 1024 }))
    .flag('--stall <seconds>', 'limit on the CPU time that an actor may use without yielding', number({ above: 0, to: 3600 }))
    .action(async ({ node, add, network, childProcesses, addons, jobs, read, write, memory, processors: cpus, stall }) => {
      const { client } = await context.node(node)
      const given = Object.entries({ network, childProcesses, addons, jobs, read, write, memory, cpus, stall })
      const change: Partial<Policy> = Object.fromEntries(given.filter(([, value]) => value !== undefined))
      if (add === true) Object.assign(change, merged(await client.actors.policy(), change))
      const policy = await client.actors.policy(Object.keys(change).length === 0 ? undefined : change)
      context.output.record({ type: 'policy', ...policy })
      const granted = (what: string, to: string[]) => context.output.line(`${what}: ${plain(to.join(', ')) || 'none'}`)
      granted('network', policy.network)
      granted('child processes', policy.childProcesses)
      granted('addons', policy.addons)
      granted('read', policy.read.map(formatGrant))
      granted('read and write', policy.write.map(formatGrant))
      granted('jobs', policy.jobs ?? [])
      context.output.line(`memory per process: ${policy.memory} MiB`)
      context.output.line(`processors per process, over a minute: ${policy.cpus}`)
      context.output.line(`processor time without yielding: ${policy.stall} s`)
    })
}

/** Returns each list of grants in `change` joined with the current one. */
function merged(current: Policy, change: Partial<Policy>): Partial<Policy> {
  const lists = (['network', 'childProcesses', 'addons', 'jobs', 'read', 'write'] as const).flatMap(key => {
    const added = change[key]
    if (added === undefined) return []
    const grants = new Map(
      [...(current[key] ?? []), ...added].map(grant => [typeof grant === 'string' ? grant : formatGrant(grant), grant])
    )
    return [[key, [...grants.values()]]]
  })
  if (lists.length === 0) throw new InvalidParametersError('--add needs a grant to add, such as --network NAME')
  return Object.fromEntries(lists)
}

function items(_flag: string, text: string): string[] {
  return split(text, /,/)
}

function split(text: string, separator: RegExp): string[] {
  return text
    .split(separator)
    .map(name => name.trim())
    .filter(name => name !== '')
}

function paths(flag: string, text: string): PathGrant[] {
  // A path may contain commas, so a comma separates two grants only if NAME= follows it. Stray commas at the end of a path are ignored.
  return split(text, /,(?=[^=,/]+=|\s*(?:,|$))/).map(item => {
    const [, name, path] = /^([^=]+)=(.+)$/.exec(item) ?? []
    if (name !== undefined && path !== undefined) return { name, path }
    throw new InvalidParametersError(`${flag} takes NAME=PATH, such as thumbnails=/data/images, not ${JSON.stringify(item)}`)
  })
}

function formatGrant({ name, path }: PathGrant): string {
  return `${name}=${path}`
}
