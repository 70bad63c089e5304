import { resolve } from 'node:path'
import type { Command } from 'commander'
import { InvalidParametersError } from '../../common/index.ts'
import { bytes } from '../../common/text/index.ts'
import { describeProjectFiles, destinationOf, ScriptResults } from '../../files/index.ts'
import { type InferenceSpec, isInferenceJob } from '../../inference/types.ts'
import { RunFolder } from '../../library/commands.ts'
import { causeOf } from '../../training/spec/index.ts'
import { isTorchrunJob } from '../../training/torchrun/types.ts'
import type { Context } from '../context.ts'
import type { ControlClient } from '../control/client.ts'
import { outputPath, printingResults, showWritten } from '../inference-run.ts'
import { abortable } from '../interrupt.ts'
import { nodeCommand } from '../options.ts'
import { type RemoteRun, withRemoteFiles } from '../remote-run.ts'
import { exportAdvice, resumeCommand } from '../resume-command.ts'
import { deliveryOn, noteOn } from '../terminal/script-view.ts'
import { showSaved } from './run.ts'
import { showReport } from './test.ts'

export function fetchCommand(context: Context): Command {
  return nodeCommand(
    'fetch',
    "download a job's configuration, metrics, checkpoints and model into a folder, or the results of an inference job or a script"
  )
    .argument('<job>', "the job's id, as listed by mesh jobs")
    .requiredOption(
      '--out <dir>',
      'the destination folder or URL, which must not contain another run; for predictions and features, also a file'
    )
    .action(async (name, { node, out }) => {
      const { client } = await context.node(node, { job: name })
      const status = await client.job(name)
      if (isInferenceJob(status)) return await abortable(context, signal => fetchResults(context, client, status, out, signal))
      if (isTorchrunJob(status)) {
        const destination = destinationOf(status.spec, { cwd: context.cwd, since: status.submitted })
        const folder = resolve(context.cwd, out)
        const options = { destination, warn: context.output.warn, note: noteOn(context.output), onDelivery: deliveryOn(context.output) }
        return await abortable(context, async signal => {
          const results = new ScriptResults({ service: client }, status.job, folder, { ...options, signal })
          await showSaved(context, client, status.job, folder, signal, results)
        })
      }
      if (status.kind !== undefined)
        throw new InvalidParametersError(`job ${status.job} is a ${status.kind} job, which has no run to fetch`)
      const fetch = (local: { out: string }, remote: RemoteRun) =>
        abortable(context, signal => download(context, client, { name, node }, resolve(context.cwd, local.out), remote, signal))
      await withRemoteFiles(context, { out }, fetch, status.job)
    })
}

/** Waits for an inference job and writes its results. A folder gets `test.json`, `predictions.parquet` or `features.parquet`. */
async function fetchResults(
  context: Context,
  client: ControlClient,
  { job, spec: { task } }: { job: string; spec: Pick<InferenceSpec, 'task'> },
  given: string,
  signal: AbortSignal
): Promise<void> {
  const { readTestReport, writeFileAt, writeResults } = await import('../../inference/client.ts')
  const options = printingResults(context, signal)
  const type = task === 'predict' ? 'predictions' : task
  const named = outputPath(context, given)
  const isFile = task === 'test' ? /\.json$/i.test(named) : /\.(parquet|csv|jsonl|ndjson|npy)$/i.test(named)
  const out = isFile ? named : `${named.replace(/\/+$/, '')}/${type}.${task === 'test' ? 'json' : 'parquet'}`
  if (task !== 'test') return showWritten(context, type, { job, out, ...(await writeResults(client, job, out, options)) })
  const report = { job, ...(await readTestReport(client, job, options)) }
  await writeFileAt(out, file => file.writeFile(`${JSON.stringify(report)}\n`), { signal })
  showReport(context, report)
  context.output.line(`\nwrote ${out}`)
}

async function download(
  context: Context,
  client: ControlClient,
  { name, node }: { name: string; node?: string | undefined },
  out: string,
  remote: RemoteRun,
  signal: AbortSignal
): Promise<void> {
  const status = await client.job(name, { signal })
  const { job } = status
  const folder = RunFolder.create(out, { job })
  try {
    folder.writeConfig({ job, spec: status.spec, revision: status.revision, fetched: context.date().toISOString() })
    const { warn } = context.output
    for await (const event of client.follow(job, { live: false, signal })) {
      folder.append(event)
      if (event.type === 'log' && event.absent !== undefined) warn(event.message)
    }
    const destination = destinationOf(status.spec, { cwd: context.cwd, since: status.submitted })
    const files = await folder.finish(client, job, status.state === 'done', {
      warn,
      note: noteOn(context.output),
      onDelivery: deliveryOn(context.output),
      signal,
      destination
    })
    await remote.finish()
    for (const file of files) {
      context.output.record({ type: 'file', ...file })
      context.output.line(`${file.name}  ${bytes(file.bytes)}`)
    }
    context.output.lines(describeProjectFiles(folder.projectFiles, remote.show(folder.path)))
    context.output.line(`job ${job} (${status.state}) is in ${remote.show(folder.path)}`)
    const failed = folder.model === undefined ? 'has no model because it failed' : 'failed after its last epoch'
    if (status.state === 'failed') warn(`job ${job} ${failed}: ${causeOf(status.message ?? 'no reason was given')}`)
    if (folder.checkpoint !== undefined && (status.state === 'failed' || status.state === 'stopped')) {
      const command = await resumeCommand(context, status, { path: folder.path, shown: remote.show(folder.path) }, { node })
      context.output.lines([...exportAdvice(context, status.spec.env), `resume with: ${command}`])
    }
  } finally {
    folder.close()
  }
}
