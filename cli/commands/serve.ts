import { once } from 'node:events'
import type { Command } from 'commander'
import { AdmissionError, GradmeshError, InvalidParametersError, MAX_TRAINERS } from '../../common/index.ts'
import { integer, pick } from '../../common/options/index.ts'
import { plain } from '../../common/text/index.ts'
import { endingOf } from '../../inference/serving/index.ts'
import { inferenceOptions, localOptions } from '../../library/commands.ts'
import type { NodeService } from '../../node/service-types.ts'
import { jobOptions } from '../../training/spec/index.ts'
import type { ModelServer, ReplicaOptions } from '../../web/serving/index.ts'
import type { Context } from '../context.ts'
import { ControlClient } from '../control/client.ts'
import { otherNode } from '../control/discover.ts'
import type { HttpFlags } from '../http-options.ts'
import { type InferenceFlags, withModelPaths, withNode } from '../inference-run.ts'
import { addFlags, atNode, checkEmbedded, nodeCommand, text } from '../options.ts'
import { nodeLogger } from '../terminal/logger.ts'

interface ServeFlags extends ReplicaOptions, Pick<InferenceFlags, 'detach' | 'embedded' | 'python' | 'node'>, HttpFlags {
  maxBatch?: number
}

export function serveCommand(context: Context): Command {
  const command = nodeCommand(
    'serve',
    'run replicas of a trained model on the mesh, and answer HTTP requests for it (docs/train/serving.md)'
  )
    .argument(
      '<model>',
      "a run folder, a job's id, an ONNX file, or a Caffe net with --weights; or the name of a model that is being served"
    )
    .flag('--weights <file>', 'the weights of a Caffe net, as a .caffemodel file', text)
    .flag('--name <name>', "the model's name in URLs (default: the name of its folder or file)", text)
    .flag('--replicas <n>', 'the most replicas, each on one device (default: 2, or 1 without a node)', integer(1, MAX_TRAINERS))
    .flag('--max-batch <n>', 'combine requests into batches of up to this many samples (default: 256)', integer(1, 65_536))
    .flag('--port <n>', 'the TCP port; 0 selects a free one (default: 8000, or a free one if that is taken)', integer(0, 65_535))
    .flag('--host <address>', 'the address to listen on (default: 127.0.0.1)', text)
    .list('--allow-host <name>', 'a further host name that requests may use, such as that of a proxy; may be repeated', text)
    .option('--detach', 'start the replicas and exit, without an entry point (requires a running node)')
    .option('--embedded', "use this machine's devices directly even if a node runs on it")
    .action((model: string, flags: ServeFlags) => serve(context, model, flags))
  return addFlags(command, {
    ...pick(inferenceOptions, 'requirements'),
    ...pick(jobOptions, 'priority', 'where', 'wait'),
    ...pick(localOptions, 'python')
  })
}

async function serve(context: Context, given: string, flags: ServeFlags): Promise<void> {
  const { output, mesh } = context
  checkEmbedded(flags, 'the replicas')
  if (flags.detach && (flags.port ?? flags.host ?? flags.allowHost ?? flags.maxBatch) !== undefined) {
    throw new InvalidParametersError('--detach opens no entry point, so --port, --host, --allow-host and --max-batch do not apply')
  }
  const { serveModel, startReplicas } = await import('../../web/serving/index.ts')
  await withModelPaths(context, given, flags, ({ model, weights, requirements }, signal) =>
    withNode(context, { ...flags, model, trainers: flags.replicas ?? 1 }, signal, async service => {
      const options = { ...flags, weights, requirements, allowedHosts: flags.allowHost, logger: nodeLogger(output, 'warn'), signal }
      if (flags.detach) {
        const job = await startReplicas(service, model, options)
        output.record({ type: 'submitted', job })
        return output.line(`job ${job} is queued; open an entry point on any node: ${mesh} serve ${job}${atNode(flags.node)}`)
      }
      if (service instanceof ControlClient && (await service.role({ signal })) !== 'admin')
        throw new AdmissionError(
          'only an admin may open an entry point; start the replicas with --detach, and ask an admin to serve that job'
        )
      let server: ModelServer | undefined
      server = await serveModel(service, model, {
        ...options,
        token: context.env['GRADMESH_HTTP_TOKEN'] || undefined,
        next: async (): Promise<NodeService | undefined> => server && otherNode(context, server.job),
        onChange(replicas, message) {
          output.record({ type: 'replicas', replicas, message })
          output.line(message === undefined ? `replicas: ${replicas}` : `waiting: ${plain(message)}`)
        }
      })
      await runUntilInterrupted(context, server, signal)
    })
  )
}

/** Ctrl-C stops the replicas only if this command started them. */
async function runUntilInterrupted({ output, mesh }: Context, server: ModelServer, signal: AbortSignal): Promise<void> {
  const { job, name, url, token, submitted } = server
  output.record({ type: 'serving', job, name, url, token })
  output.line(`serving ${name} (job ${job}) at ${url}/v2/models/${name}`)
  output.line(`send this header with each request: Authorization: Bearer ${token}`)
  const interrupted = signal.aborted ? undefined : once(signal, 'abort').then(() => undefined)
  const last = await Promise.race([server.ended, interrupted])
  if (last === undefined && submitted) {
    await server.stop()
    return output.line(`job ${job} was stopped`)
  }
  await server.close()
  if (last?.state === 'failed') throw new GradmeshError(endingOf(last))
  output.line(last === undefined ? `the replicas keep running; stop them: ${mesh} stop ${job}` : endingOf(last))
}
