// What `mesh test`, `mesh predict` and `mesh features` share: their flags, the choice of a node, and the progress line.

import { existsSync } from 'node:fs'
import { resolve } from 'node:path'
import { InvalidParametersError } from '../common/index.ts'
import { pick } from '../common/options/index.ts'
import { count, percent, plain } from '../common/text/index.ts'
import { isRemote } from '../datasets/locations.ts'
import { resolveRequirements } from '../files/projects/options.ts'
import type { InferenceOptions, InferenceService, ResultOptions, WrittenResults } from '../inference/client.ts'
import type { InferenceSpec } from '../inference/types.ts'
import { DATA_FLAGS, type DataFlags, dataRoots, dataUri, inferenceOptions, localOptions, resultOptions } from '../library/commands.ts'
import type { NodeService } from '../node/service-types.ts'
import { ownPython } from '../training/names/pytorch.ts'
import type { Context, LocalMesh } from './context.ts'
import { findNode, otherNode } from './control/discover.ts'
import { embed } from './control/embedded.ts'
import { abortable } from './interrupt.ts'
import { addFlags, atNode, checkEmbedded, nodeCommand, type Subcommand } from './options.ts'
import { ownPythonForRun } from './python.ts'
import { type FileFlags, withRemoteFiles } from './remote-run.ts'

export interface InferenceFlags extends DataFlags, Partial<Omit<InferenceSpec, 'kind' | 'task' | 'model'>> {
  out?: string
  detach?: boolean
  embedded?: boolean
  dataRoot?: string[]
  python?: string
  node?: string
}

/** Every job waits for a moment before it gets its devices, so the reason is printed only after this long. */
const WAITING_DELAY_MS = 1500

export const OUT_HELP = 'the output file or URL, whose extension chooses the format: .parquet, .csv, .jsonl or .npy'

/** Creates a command with the argument and the flags of an inference job. */
export function inferenceCommand(name: InferenceSpec['task'], description: string): Subcommand {
  const model = "a run folder, a job's id, an ONNX file, or a Caffe net (.prototxt) with --weights"
  const placement = { ...pick(resultOptions, 'detach'), ...pick(localOptions, 'embedded', 'python', 'dataRoot') }
  return addFlags(nodeCommand(name, description).argument('<model>', model), { ...inferenceOptions, ...placement })
}

type Client = typeof import('../inference/client.ts')

/** Calls `run` with a node and the options that the flags describe, or only submits the job if `--detach` is given. */
export async function runInference(
  context: Context,
  task: InferenceSpec['task'],
  given: string,
  flags: InferenceFlags,
  run: (client: Client, service: InferenceService, options: InferenceOptions) => Promise<void>
): Promise<void> {
  const { output, mesh } = context
  if (flags.detach && flags.out !== undefined) {
    throw new InvalidParametersError('--out cannot be combined with --detach; write the results later with mesh fetch JOB --out FILE')
  }
  checkEmbedded(flags, 'the job')
  const { split, layers, keep, loss, batch, topK, trainers, priority, slice, where, after, name, wait, shareData } = flags
  const settings = { split, layers, keep, loss, batch, topK, trainers, priority, slice, where, after, name, wait, shareData }
  const { shard, pipeline } = flags
  const data = dataOf(context, flags)
  const client = await import('../inference/client.ts')
  await withModelPaths(context, given, flags, (paths, signal) =>
    withNode(context, { ...flags, model: paths.model }, signal, async service => {
      const onSubmitted = (job: string) => output.record({ type: 'submitted', job })
      const options = { ...settings, shard, pipeline, ...paths, data, onSubmitted, ...printingResults(context, signal) }
      if (!flags.detach) return await run(client, service, options).finally(() => output.endLive())
      const { job } = await client.submitInference(service, { ...options, task })
      output.line(
        `job ${job} is queued; get its results: ${mesh} fetch ${job}${atNode(flags.node)} --out ${task === 'test' ? 'DIR' : 'FILE'}`
      )
    })
  )
}

/** Calls `use` with local paths for the model and its weights. A model that is no file stays as it is, because it may name a job. */
export async function withModelPaths(
  context: Context,
  given: string,
  { weights, data, requirements }: InferenceFlags,
  use: (paths: { model: string; weights?: string; requirements?: string }, signal: AbortSignal) => Promise<void>
): Promise<void> {
  const isRun = isRemote(given) && !/\.(onnx|prototxt)([?#]|$)/i.test(given)
  const files = { ...(isRun ? { trained: given } : { model: given }), weights, data }
  await withRemoteFiles<FileFlags>(context, files, ({ trained, model = trained ?? given, weights }) => {
    const path = resolve(context.cwd, model)
    const paths = { model: model !== '' && existsSync(path) ? path : model, weights: weights && resolve(context.cwd, weights) }
    const packages = requirements === undefined ? {} : { requirements: resolveRequirements(requirements, context.cwd) }
    return abortable(context, signal => use({ ...paths, ...packages }, signal))
  })
}

/** Returns the options with which a command shows its progress and warnings while it reads a job's results. */
export function printingResults(context: Context, signal: AbortSignal): ResultOptions {
  const { output } = context
  let waiting: { message?: string; printAt: number } = { printAt: 0 }
  return {
    signal,
    failover: job => otherNode(context, job),
    onWarning: output.warn,
    onProgress({ done, total, message }) {
      if (message !== waiting.message) waiting = { message, printAt: context.now() + WAITING_DELAY_MS }
      if (message !== undefined && context.now() > waiting.printAt) {
        output.line(`waiting: ${plain(message)}`)
        waiting.printAt = Number.POSITIVE_INFINITY
      }
      output.setLive(`${count(done)} of ${count(total)} samples  ${percent(done / total, 0)}`)
    }
  }
}

/** Resolves `--out` against the working directory. @throws InvalidParametersError if it is missing */
export function outputPath({ cwd }: Context, out: string | undefined): string {
  if (out === undefined) throw new InvalidParametersError('--out is required; name a file that ends in .parquet, .csv, .jsonl or .npy')
  return /^[a-z][a-z\d+.-]*:\/\//i.test(out) ? out : resolve(cwd, out)
}

export function showWritten({ output }: Context, type: string, written: Omit<WrittenResults, 'job'> & { job?: string }): void {
  output.endLive()
  output.record({ type, ...written })
  output.line(`wrote ${count(written.samples)} row${written.samples === 1 ? '' : 's'} to ${written.out}`)
}

/** Whether any flag says how to read `--data`. */
export function hasDataFlags(flags: DataFlags): boolean {
  return DATA_FLAGS.some(name => name !== 'ignoreLabel' && flags[name] !== undefined)
}

function dataOf(context: Context, flags: InferenceFlags): string | undefined {
  if (flags.data !== undefined) return dataUri(flags.data, flags, context.cwd)
  if (hasDataFlags(flags)) throw new InvalidParametersError('flags such as --label and --skip-bad apply to --data; pass --data too')
  return undefined
}

/** Calls `use` with the node that runs on this machine, or else with an embedded node. Without `flags.model`, the job is a script. */
export async function withNode(
  context: Context,
  flags: InferenceFlags & { model?: string },
  signal: AbortSignal,
  use: (service: NodeService, embedded?: LocalMesh) => Promise<void>
) {
  const { output, stateBase: base } = context
  const found = flags.embedded ? undefined : await findNode({ base, node: flags.node, embedded: flags.node !== undefined, signal })
  if (found !== undefined) {
    if (flags.python !== undefined) output.warn(`--python applies only without a node; pass it to ${context.mesh} join`)
    return await use(found.client)
  }
  if (flags.detach) throw new InvalidParametersError(`--detach needs a running node to keep the job; start one with ${context.mesh} join`)
  const { trainers = 'all', model, requirements } = flags
  const python = flags.python ?? (model === undefined ? ownPython(context.env) : await ownPythonForRun(context, model))
  const permissions = { dataRoots: dataRoots(flags.dataRoot, context.cwd), ...(requirements !== undefined && { allowRequirements: true }) }
  const { node, close } = await embed(context, { trainers, python, ...permissions, signal }, 'mesh jobs and stop will not find this job')
  await use(node, node).finally(close)
}
