import type { Command } from 'commander'
import { count, percent, plain, table, time } from '../../common/text/index.ts'
import type { Context } from '../context.ts'
import { nodeCommand } from '../options.ts'

export function usageCommand(context: Context): Command {
  return nodeCommand('usage', "show how much device time each person's jobs have used, including deleted jobs").action(async ({ node }) => {
    const { output, mesh } = context
    const { client } = await context.node(node)
    const { usage } = await client.status()
    for (const person of usage) output.record({ type: 'usage', ...person })
    if (usage.length === 0) return output.line(`no job has run yet; submit one with ${mesh} train`)
    const total = usage.reduce((sum, person) => sum + person.deviceSeconds, 0)
    const rows = usage.map(({ owner, jobs, devices, deviceSeconds }) => [
      plain(owner || '-'),
      count(jobs),
      count(devices),
      time(deviceSeconds * 1000),
      total === 0 ? '-' : percent(deviceSeconds / total, 1)
    ])
    output.lines(table(['OWNER', 'JOBS', 'DEVICES NOW', 'DEVICE TIME', 'SHARE'], rows, { columns: output.columns }))
  })
}
