import { existsSync } from 'node:fs'
import { join } from 'node:path'
import type { Command } from 'commander'
import { quote } from '../../common/text/index.ts'
import { runFolderOf } from '../../files/delivery/run-folders.ts'
import type { JobStatus } from '../../training/index.ts'
import type { Context } from '../context.ts'
import { atNode, nodeCommand } from '../options.ts'
import { exportAdvice, resumeCommand } from '../resume-command.ts'

export function stopCommand(context: Context): Command {
  return nodeCommand('stop', 'checkpoint a job and stop it on every node')
    .argument('<job>', "the job's id, as listed by mesh jobs")
    .action(async (job, { node }) => {
      const { client } = await context.node(node, { job })
      // Once the job has ended, its name may also match earlier jobs.
      const { job: id, kind, spec } = await client.job(job)
      await client.stop(id)
      // An embedded node exits when its job ends, so these two calls may fail.
      const { state = 'stopped', message, checkpoint }: Partial<JobStatus> = await client.job(id).catch(() => ({}))
      const files = checkpoint === undefined ? await client.files(id).catch(() => []) : []
      const kept = checkpoint !== undefined || files.some(file => file.name.startsWith('checkpoints/'))
      context.output.record({ type: 'stopped', job, ...(checkpoint === undefined ? {} : { checkpoint }) })
      const end = state === 'stopped' ? `has ${message ?? state}` : `had already ended: ${state}`
      const which = checkpoint === undefined ? 'earlier checkpoints' : 'its checkpoints'
      const shown = await runFolderOf(context.cwd, id)
      const fetch = `${context.mesh} fetch ${id}${atNode(node)} --out ${quote(shown)}`
      context.output.line(`job ${job} ${end}${kept ? `; ${which}: ${fetch}` : ''}`)
      if (!kept || state !== 'stopped' || kind !== undefined) return
      const path = join(context.cwd, shown)
      const resume = await resumeCommand(context, { spec, state, message }, { path, shown }, { node })
      // `--resume` brings the folder of a run up to date, but a detached job has none.
      const first = existsSync(join(path, 'config.json')) ? '' : `${fetch} && `
      context.output.lines([...exportAdvice(context, spec.env), `resume with: ${first}${resume}`])
    })
}
