import type { Command } from 'commander'
import type { Context } from '../context.ts'
import { nodeCommand } from '../options.ts'

export function pinCommand(context: Context): Command {
  return command(context, 'pin', 'keep a job and its results until it is unpinned or removed')
}

export function unpinCommand(context: Context): Command {
  return command(context, 'unpin', 'let the retention rules apply to a pinned job again')
}

function command(context: Context, action: 'pin' | 'unpin', description: string): Command {
  return nodeCommand(action, description)
    .argument('<job>', "the job's id or name, as listed by mesh jobs")
    .action(async (name, { node }) => {
      const { client } = await context.node(node, { job: name })
      const { job, warnings } = await client[action](name)
      for (const warning of warnings) context.output.warn(warning)
      context.output.record({ type: 'pin', job, pinned: action === 'pin' })
      context.output.line(`job ${job} is ${action === 'pin' ? 'pinned' : 'not pinned'}`)
    })
}
