import type { Command } from 'commander'
import type { JobStatus } from '../../actors/training/index.ts'
import { quote } from '../../common/text/index.ts'
import type { Context } from '../context.ts'
import { atNode, nodeCommand } from '../options.ts'

export function stopCommand(context: Context): Command {
  return nodeCommand('stop', 'make a checkpoint of a job, then stop it on every node')
    .argument('<job>', 'its id, as mesh jobs lists it')
    .action(async (job, { node }) => {
      const { client } = await context.node(node, { job })
      await client.stop(job)
      // A `mesh train` that held the job ends with it, and may answer no more.
      const { state = 'stopped', message, checkpoint }: Partial<JobStatus> = await client.job(job).catch(() => ({}))
      const files = checkpoint === undefined ? await client.files(job).catch(() => []) : []
      const kept = checkpoint !== undefined || files.some(file => file.name.startsWith('checkpoints/'))
      context.output.record({ type: 'stopped', job, ...(checkpoint === undefined ? {} : { checkpoint }) })
      const end = state === 'stopped' ? `has ${message ?? state}` : `was over: ${state}`
      const which = checkpoint === undefined ? 'earlier checkpoints' : 'its checkpoints'
      context.output.line(`job ${job} ${end}${kept ? `; ${which}: ${context.mesh} fetch ${quote(job)}${atNode(node)} --out DIR` : ''}`)
    })
}
