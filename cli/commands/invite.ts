import type { Command } from 'commander'
import { duration } from '../../common/options/index.ts'
import { plain, table, time } from '../../common/text/index.ts'
import type { InviteInfo } from '../../node/service-types.ts'
import { withInvite } from '../called-as.ts'
import type { Context } from '../context.ts'
import { nodeCommand } from '../options.ts'
import { HostLookup } from '../terminal/hosts.ts'
import { isBehindWindows, wslWarning } from '../wsl.ts'

const MINUTE_MS = 60_000
const DAY_MS = 24 * 60 * MINUTE_MS

export function inviteCommand(context: Context): Command {
  return nodeCommand('invite', 'print an invite that lets anyone join the mesh until it expires or is withdrawn')
    .enablePositionalOptions()
    .flag('--ttl <time>', 'how long the invite is valid, such as 30m or 7d (default: 24h)', duration(MINUTE_MS, 365 * DAY_MS))
    .option('--once', 'admit only one node, which must reach this one')
    .option('--long', 'print the long form of the invite; --json implies it')
    .addCommand(listCommand(context))
    .addCommand(withdrawCommand(context))
    .action(async ({ node, ttl = DAY_MS, once, long }) => {
      const { client } = await context.node(node)
      const invite = await client.invite({ ttl, once, short: !long && !context.output.json })
      context.output.record({ type: 'invite', invite, ttl })
      // The invite has a line to itself so that a shell can capture it: mesh join --invite "$(mesh invite)".
      context.output.line(invite)
      const validity = `valid for ${once ? 'one node within ' : ''}${time(ttl)}`
      if (context.stdout.isTTY) context.output.line(`${validity}; use it on another machine: ${withInvite(`${context.mesh} join`, '…')}`)
      const unreachable = isBehindWindows() ? wslWarning((await client.status()).members) : undefined
      if (unreachable !== undefined) context.output.warn(unreachable)
    })
}

function listCommand(context: Context): Command {
  return nodeCommand('list', 'list the invites of all members that have not expired').action(async (_, command: Command) => {
    const { output } = context
    const { client } = await context.node(command.optsWithGlobals()['node'])
    const invites = await client.invites()
    for (const invite of invites) output.record({ type: 'listed-invite', ...invite })
    if (invites.length === 0) return output.line('there are no invites')
    const host = await new HostLookup(client).namesOf(invites.flatMap(({ issuer, usedBy }) => [issuer, usedBy ?? issuer]))
    const rows = invites.map(invite => [
      plain(invite.id),
      host(invite.issuer),
      `${time(Date.now() - invite.issued)} ago`,
      stateOf(invite, host)
    ])
    output.lines(table(['ID', 'FROM', 'CREATED', 'STATE'], rows, { columns: output.columns, fold: ['CREATED'] }))
  })
}

function stateOf({ state, once, usedBy, expiry }: InviteInfo, host: (peer: string) => string): string {
  if (usedBy !== null) return `used by ${host(usedBy)}`
  if (state === 'withdrawn') return state
  // Members allow for clocks that differ, so they accept an invite for some minutes after its time.
  const remaining = expiry > Date.now() ? `for ${time(expiry - Date.now())}` : 'for a few more minutes'
  return `open ${once ? 'to one node ' : ''}${remaining}`
}

function withdrawCommand(context: Context): Command {
  return nodeCommand('withdraw', 'make all members refuse an invite; the nodes that have joined with it stay')
    .argument('<invite>', 'an id from mesh invite list, or the whole invite')
    .action(async (invite: string, _, command: Command) => {
      const { output } = context
      const { client } = await context.node(command.optsWithGlobals()['node'])
      const { id, warnings } = await client.withdrawInvite(invite)
      output.record({ type: 'invite-withdrawn', id, warnings })
      output.line(`invite ${plain(id)} is withdrawn; the nodes that have joined with it stay members`)
      for (const warning of warnings) output.warn(warning)
    })
}
