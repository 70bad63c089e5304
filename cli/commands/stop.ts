import type { Command } from 'commander'
import { quote } from '../../common/text/index.ts'
import { runFolderOf } from '../../files/delivery/run-folders.ts'
import type { JobStatus } from '../../training/index.ts'
import type { Context } from '../context.ts'
import { atNode, nodeCommand } from '../options.ts'

export function stopCommand(context: Context): Command {
  return nodeCommand('stop', 'checkpoint a job and stop it on every node')
    .argument('<job>', "the job's id, as listed by mesh jobs")
    .action(async (job, { node }) => {
      const { client } = await context.node(node, { job })
      // Once the job has ended, its name may also match earlier jobs.
      const { job: id } = await client.job(job)
      await client.stop(id)
      // An embedded node exits when its job ends, so these two calls may fail.
      const { state = 'stopped', message, checkpoint }: Partial<JobStatus> = await client.job(id).catch(() => ({}))
      const files = checkpoint === undefined ? await client.files(id).catch(() => []) : []
      const kept = checkpoint !== undefined || files.some(file => file.name.startsWith('checkpoints/'))
      context.output.record({ type: 'stopped', job, ...(checkpoint === undefined ? {} : { checkpoint }) })
      const end = state === 'stopped' ? `has ${message ?? state}` : `had already ended: ${state}`
      const which = checkpoint === undefined ? 'earlier checkpoints' : 'its checkpoints'
      const fetch = `${context.mesh} fetch ${id}${atNode(node)} --out ${quote(await runFolderOf(context.cwd, id))}`
      context.output.line(`job ${job} ${end}${kept ? `; ${which}: ${fetch}` : ''}`)
    })
}
