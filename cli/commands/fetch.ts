import { resolve } from 'node:path'
import type { Command } from 'commander'
import { causeOf } from '../../actors/training/service-types.ts'
import { bytes } from '../../common/text/index.ts'
import type { Context } from '../context.ts'
import type { ControlClient } from '../control/client.ts'
import { abortable } from '../interrupt.ts'
import { nodeCommand } from '../options.ts'
import { type RemoteRun, withRemoteFiles } from '../remote-run.ts'
import { RunFolder } from '../run-folder.ts'

export function fetchCommand(context: Context): Command {
  return nodeCommand('fetch', "download a job's configuration, metrics, checkpoints and model into a folder")
    .argument('<job>', "the job's id, as listed by mesh jobs")
    .requiredOption('--out <dir>', 'the destination folder or URL, which must not contain another run')
    .action(async (name, { node, out }) => {
      const { client } = await context.node(node, { job: name })
      const fetch = (local: { out: string }, remote: RemoteRun) =>
        abortable(context, signal => download(context, client, name, resolve(context.cwd, local.out), remote, signal))
      await withRemoteFiles(context, { out }, fetch, (await client.job(name)).job)
    })
}

async function download(
  context: Context,
  client: ControlClient,
  name: string,
  out: string,
  remote: RemoteRun,
  signal: AbortSignal
): Promise<void> {
  const status = await client.job(name, { signal })
  const { job } = status
  const folder = RunFolder.create(out, { job })
  try {
    folder.writeConfig({ job, spec: status.spec, fetched: context.date().toISOString() })
    const warn = (message: string) => context.output.warn(message)
    for await (const event of client.follow(job, { live: false, signal })) {
      folder.append(event)
      if (event.type === 'log' && event.absent !== undefined) warn(event.message)
    }
    const files = await folder.finish(client, job, status.state === 'done', { warn, signal })
    await remote.finish()
    for (const file of files) {
      context.output.record({ type: 'file', ...file })
      context.output.line(`${file.name}  ${bytes(file.bytes)}`)
    }
    context.output.line(`job ${job} (${status.state}) is in ${remote.show(folder.path)}`)
    if (status.state === 'failed') warn(`job ${job} has no model because it failed: ${causeOf(status.message ?? 'no reason was given')}`)
  } finally {
    folder.close()
  }
}
