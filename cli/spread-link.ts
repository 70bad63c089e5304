/** Runs `mesh python --link`: it finds or starts the node for a script's link, and works out which of its devices the script uses. */
import { existsSync } from 'node:fs'
import { InvalidParametersError } from '../common/index.ts'
import { environmentSpec } from '../files/projects/options.ts'
import { findDevices } from '../mesh/index.ts'
import type { DeviceStatus, NodeService } from '../node/service-types.ts'
import { ownPython } from '../training/names/pytorch.ts'
import { Link, type LinkInit, type OpenedNode } from '../training/spread/link/link.ts'
import { isTorchrunJob, type ScriptSpec } from '../training/torchrun/types.ts'
import type { Context } from './context.ts'
import { findNode } from './control/discover.ts'
import { embed } from './control/embedded.ts'

interface LinkFlags {
  node?: string | undefined
  embedded?: boolean | undefined
  python?: string | undefined
  trainers?: number | undefined
  requirements?: string | undefined
  idle?: number | undefined
  /** Under `--detach`: the job that runs the script, and its device, as `JOB/DEVICE`. */
  scriptJob?: string | undefined
}

export async function runLink(context: Context, spec: LinkInit['spec'], flags: LinkFlags): Promise<void> {
  // The script may end first, and the link must still end its job.
  process.stdout.removeAllListeners('error').on('error', () => {})
  const write = (line: string): void => void process.stdout.write(`${line}\n`)
  const openNode = (signal: AbortSignal) => nodeFor(context, flags, signal)
  const own = { spec, trainers: flags.trainers, idleMs: flags.idle, openNode }
  await new Link({ input: process.stdin, write, ...(flags.scriptJob === undefined ? own : await ofScriptJob(context, spec, flags)) }).run()
}

/** Returns the settings of a link whose script is a job. Its trainers belong to the same person, and have the same variables and limits. */
async function ofScriptJob(context: Context, given: LinkInit['spec'], flags: LinkFlags): Promise<Omit<LinkInit, 'input' | 'write'>> {
  const [scriptJob, device] = flags.scriptJob!.split('/')
  const { client } = await context.node(flags.node)
  const status = await client.job(scriptJob!)
  if (!isTorchrunJob(status)) throw new InvalidParametersError(`job ${scriptJob} runs no script`)
  const { priority, slice, where, exclude, memory, env = {}, script, spread } = status.spec as ScriptSpec
  const variables = environmentSpec({ env: Object.keys(env) }, context)
  const node = status.owner === undefined ? client : client.onBehalfOf({ name: status.owner, role: 'admin' })
  return {
    // The script's job was accepted, so it must not fail because the mesh has lost a device since.
    spec: {
      ...given,
      ...variables,
      priority,
      slice,
      where,
      exclude,
      memory,
      wait: true,
      scriptJob,
      script: `${script.slice(-200)} of job ${scriptJob}`
    },
    trainers: spread?.trainers,
    idleMs: spread?.idle,
    openNode: async () => ({ node, isLocal: true, ownDevice: () => device, close: async () => {} })
  }
}

async function nodeFor(context: Context, flags: LinkFlags, signal: AbortSignal): Promise<OpenedNode> {
  const { stateBase: base, env, mesh } = context
  const found = flags.embedded ? undefined : await findNode({ base, node: flags.node, embedded: flags.node !== undefined, signal })
  if (found !== undefined) return await opened(found.client, !found.client.isRemote, env, async () => {})
  if (flags.trainers === undefined && !(await mayHaveSecondGpu()))
    throw new InvalidParametersError(`no node runs on this machine, and it has no second GPU; start one with ${mesh} join --python`)
  const python = flags.python ?? ownPython(env) ?? 'python3'
  const options = { trainers: flags.trainers ?? ('all' as const), python, allowRequirements: flags.requirements !== undefined, signal }
  const { node, close } = await embed(context, options, 'mesh jobs and stop will not find this job', /can only use PyTorch/)
  return await opened(node, true, env, close)
}

/** Counts NVIDIA's GPUs without trying them. Only a node can list AMD's, whose driver has this file. */
async function mayHaveSecondGpu(): Promise<boolean> {
  return existsSync('/dev/kfd') || (await findDevices({ cpus: 0, probe: async () => [] })).length > 1
}

async function opened(node: NodeService, isLocal: boolean, env: NodeJS.ProcessEnv, close: () => Promise<void>): Promise<OpenedNode> {
  const { devices, members } = isLocal ? await node.status() : { devices: [], members: [] }
  const hasGpus = members.some(member => member.python && member.state === 'alive' && member.devices.some(({ kind }) => kind === 'gpu'))
  // A job gets no CPU slots in a mesh that has GPUs.
  const eligible = devices.filter(({ kind }) => (kind === 'gpu') === hasGpus)
  return { node: node as Required<NodeService>, isLocal, ownDevice: gpu => ownDeviceAmong(eligible, env, gpu), close }
}

/** Until the script has named its GPU, that is taken to be the first one that it sees. */
export function ownDeviceAmong(devices: readonly DeviceStatus[], env: NodeJS.ProcessEnv, gpu: string | undefined): string | undefined {
  if (devices[0]?.kind !== 'gpu') return devices[0]?.id
  const first = (env['HIP_VISIBLE_DEVICES'] ?? env['CUDA_VISIBLE_DEVICES'] ?? '0').split(',')[0]!.trim()
  const named = devices.find(({ uuid }) => gpu !== undefined && uuid?.includes(gpu))
  return (named ?? devices.find(({ id, uuid }) => id === `gpu:${first}` || (first.length > 4 && uuid?.startsWith(first))))?.id
}
