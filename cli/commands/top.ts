import { setTimeout } from 'node:timers/promises'
import type { Command } from 'commander'
import type { ProcessStatus } from '../../actors/index.ts'
import { integer } from '../../common/options/index.ts'
import type { Context } from '../context.ts'
import { untilInterrupted } from '../interrupt.ts'
import { nodeCommand } from '../options.ts'
import { HostLookup } from '../terminal/hosts.ts'
import { processTable } from './ps.ts'

const REFRESH_INTERVAL_MS = 1000
const CLEAR = '\u001b[H\u001b[2J'

export function topCommand(context: Context): Command {
  return nodeCommand('top', 'watch the processes of deployed actors on all nodes, busiest first')
    .flag('--times <n>', 'exit after n updates (default: run until Ctrl-C)', integer(1))
    .action(async ({ node, times = Number.POSITIVE_INFINITY }) => {
      const { client } = await context.node(node)
      await untilInterrupted(context, async signal => {
        const { output } = context
        const hosts = new HostLookup(client)
        let before = new Map<string, number>()
        let last = context.now()
        for (let update = 1; ; update++) {
          const processes = await client.actors.processes({ signal })
          const elapsed = context.now() - last
          last = context.now()
          const cpuUsage = new Map(
            processes.flatMap(p => {
              const used = before.get(keyOf(p))
              return used === undefined || elapsed <= 0 ? [] : [[p, Math.max(0, p.cpu - used) / elapsed] as const]
            })
          )
          before = new Map(processes.map(p => [keyOf(p), p.cpu]))
          processes.sort((a, b) => (cpuUsage.get(b) ?? 0) - (cpuUsage.get(a) ?? 0) || b.memory - a.memory)
          for (const process of processes) output.record({ type: 'process', ...process, share: cpuUsage.get(process) ?? null })
          const lines =
            processes.length === 0 ? ['no actor processes are running'] : await processTable(processes, hosts, output.columns, cpuUsage)
          output.line(`${output.live ? CLEAR : ''}${lines.join('\n')}`)
          if (update >= times) return
          await setTimeout(REFRESH_INTERVAL_MS, undefined, { signal })
        }
      })
    })
}

function keyOf({ node, pid, version }: ProcessStatus): string {
  return `${node}/${version}/${pid}`
}
