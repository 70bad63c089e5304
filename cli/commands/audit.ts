import type { Command } from 'commander'
import { integer } from '../../common/options/index.ts'
import { plain, table } from '../../common/text/index.ts'
import type { Context } from '../context.ts'
import { nodeCommand } from '../options.ts'

export function auditCommand(context: Context): Command {
  return nodeCommand('audit', 'list the latest administrative actions on all nodes, and who made them (docs/deploy/people.md)')
    .flag('--limit <n>', 'the number of actions', integer(1, 5000), 100)
    .action(async ({ node, limit }) => {
      const { output } = context
      const { client } = await context.node(node)
      const { entries, warnings } = await client.access.audit({ limit })
      for (const entry of entries) output.record({ type: 'action', ...entry })
      const rows = entries.map(({ time, user, token = '-', host, status, action, detail = '' }) =>
        [new Date(time).toISOString().replace(/\.\d+/, ''), user, token, host, String(status), action, detail].map(plain)
      )
      const head = ['TIME', 'USER', 'TOKEN', 'HOST', 'STATUS', 'ACTION', '']
      if (rows.length === 0) output.line('no administrative actions')
      else output.lines(table(head, rows, { columns: output.columns, fold: ['', 'HOST', 'TOKEN'] }))
      for (const warning of warnings) output.warn(warning)
    })
}
