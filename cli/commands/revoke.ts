import type { Command } from 'commander'
import type { Leftovers } from '../../actors/index.ts'
import { plain } from '../../common/text/index.ts'
import type { Revocation } from '../../node/service-types.ts'
import type { Context } from '../context.ts'
import { atNode, nodeCommand } from '../options.ts'
import { HostLookup } from '../terminal/hosts.ts'

/** All versions begin alike, and `mesh deploy --rollback --to` accepts their last characters. */
const VERSION_CHARACTERS = 12

export function revokeCommand(context: Context): Command {
  return nodeCommand(
    'revoke',
    'permanently remove a node from the mesh, for example one that was lost or stolen; the code that it has deployed keeps running unless you pass --roll-back'
  )
    .argument('<peer>', "the node's host as shown by mesh status, its hostname or address, or a unique prefix or suffix of its peer id")
    .option(
      '--roll-back',
      'also stop the code that the node deployed, by going back to the earlier versions, and undo its policy changes; works after it has been revoked, too'
    )
    .action(async (name: string, { node, rollBack = false }: { node?: string; rollBack?: boolean }) => {
      const { output, mesh } = context
      const { client } = await context.node(node)
      const revocation = await client.revokeMember(name, { rollBack })
      const { peer, deployments, policy, jobs, warnings } = revocation
      output.record({ type: 'revoked', ...revocation })
      const host = await new HostLookup(client).name(peer)
      output.line(`${host} is no longer a member; anyone with a valid invite or the shared key can still join as a new node`)
      if (deployments.length + policy.length > 0) {
        output.line(heading(rollBack, deployments.length > 0))
        output.lines(changeLines(revocation, rollBack))
        if (!rollBack) output.line(`to roll them back: ${mesh} revoke ${peer} --roll-back${atNode(node)}`)
      } else if (rollBack) output.line('no deployment or policy of it is in effect, so nothing was rolled back')
      for (const job of jobs) output.line(`its job ${plain(job)} has not ended; to stop it: ${mesh} stop ${plain(job)}${atNode(node)}`)
      for (const warning of warnings) output.warn(warning)
    })
}

function heading(rolledBack: boolean, hasDeployed: boolean): string {
  if (rolledBack) return `its changes have been rolled back${hasDeployed ? ', which stops the code that it deployed' : ''}:`
  return `its changes stay in effect${hasDeployed ? ', and the code that it deployed keeps running and answering calls' : ''}:`
}

function changeLines({ deployments, policy }: Revocation, rolledBack: boolean): string[] {
  const line = (what: string, own: string, previous: string): string =>
    plain(rolledBack ? `  ${what}: ${previous} instead of ${own}` : `  ${what}: ${own} (before: ${previous})`)
  const short = (version: string | null): string => (version === null ? 'not deployed' : `version ${version.slice(-VERSION_CHARACTERS)}`)
  return [
    ...deployments.map(({ name, version, previous }) => line(`deployment ${name}`, short(version), short(previous))),
    ...policy.map(({ setting, value, previous }) => line(`policy ${setting}`, settingText(value), settingText(previous)))
  ]
}

function settingText(value: Leftovers['policy'][number]['value']): string {
  if (typeof value === 'number') return String(value)
  const items = (value ?? []).map(item => {
    if (typeof item === 'string') return item
    return 'path' in item ? `${item.name}=${item.path}` : `${item.name} ${item.variable}=${item.value ?? '(secret)'}`
  })
  return items.join(', ') || 'none'
}
