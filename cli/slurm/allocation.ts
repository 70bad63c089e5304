/** Starts a node with the devices, peers, port and state folder that follow from the Slurm job in which it runs. */

import { InUseError, InvalidParametersError } from '../../common/index.ts'
import { integer } from '../../common/options/index.ts'
import { availableCores } from '../../native/index.ts'
import type { StartNodeOptions } from '../../node/service-types.ts'
import type { Context, LocalNode } from '../context.ts'
import { deviceOptions, taskDevices } from './devices.ts'
import { firstHosts } from './host-list.ts'
import { addressOf, portsOf, runningJob } from './peers.ts'

/** The number of a job's hosts that are dialed. With more than one, the mesh also forms if a host fails. */
const SEED_HOSTS = 3
/** The number of tasks per host that listen on the job's ports. The other ports are left for other steps and jobs. */
const SEED_TASKS = 2

/**
 * Starts a node in a Slurm job, or one that joins a Slurm job from outside. Whatever `given` specifies is kept.
 *
 * @param otherJob - the value of `--slurm-job`
 * @throws InvalidParametersError if Slurm's variables are malformed, or if `otherJob` is not running
 */
export async function startInAllocation(context: Context, given: StartNodeOptions, otherJob?: string): Promise<LocalNode> {
  const { env } = context
  const job = env['SLURM_JOB_ID'] ? integer(0)('SLURM_JOB_ID', env['SLURM_JOB_ID']) : undefined
  const options = job === undefined ? { ...given } : { ...given, ...taskOptions(context, job, given) }
  // Without a key, the node finds its mesh through an invite or its saved membership.
  if (given.keyFile === undefined) return await context.startNode(options)

  const [first = '/ip4/0.0.0.0/tcp/0', ...others] = given.listen ?? []
  const fixedPort = Number(/\/tcp\/(\d+)$/.exec(first)?.[1])
  const groups = otherJob === undefined ? [] : [await runningJob(otherJob, env)]
  if (job !== undefined) {
    // A step may run on only some of the job's hosts.
    for (const hostList of new Set([env['SLURM_STEP_NODELIST'], env['SLURM_JOB_NODELIST']])) if (hostList) groups.push({ job, hostList })
  }
  const seeds = await Promise.all(groups.map(group => seedsOf(context, group.hostList, fixedPort > 0 ? [fixedPort] : portsOf(group.job))))
  if (seeds.some(addresses => addresses.length === 0) && given.peers === undefined) {
    throw new InvalidParametersError("none of the Slurm job's first hosts has a known IPv4 address; name a member with --peer")
  }
  options.peers = [...new Set([...(given.peers ?? []), ...seeds.flat()])]

  if (job !== undefined && fixedPort === 0 && Number(env['SLURM_LOCALID'] ?? 0) < SEED_TASKS) {
    for (const port of portsOf(job)) {
      const address = first.replace(/0$/, String(port))
      try {
        return await context.startNode({ ...options, listen: [address, ...others] })
      } catch (error) {
        if (!(error instanceof InUseError && error.message.includes(address))) throw error
      }
    }
    context.output.warn(`ports ${portsOf(job).join(', ')} of Slurm job ${job} are in use, so this node must find another member itself`)
  }
  return await context.startNode(options)
}

function taskOptions({ env, output }: Context, job: number, given: StartNodeOptions): StartNodeOptions {
  const options: StartNodeOptions = { labels: { 'slurm-job': String(job), ...given.labels } }
  if (given.keyFile !== undefined || given.invite !== undefined) {
    // Hosts often share a home folder, and a requeued job must not wait for the members of its earlier run.
    const restarts = Number(env['SLURM_RESTART_COUNT'] ?? 0)
    options.stateName = `slurm-${job}-${env['SLURMD_NODENAME'] ?? 'login'}${restarts > 0 ? `-r${restarts}` : ''}`
  }
  const task = taskDevices(env)
  if (task === undefined) return options
  output.line(`Slurm job ${job} gives this task CPUs: ${task.cores}, GPUs: ${task.gpus.join(',') || 'none'}`)
  // The node reads this variable when it looks for GPUs.
  if (task.hostHasGpus) env['CUDA_VISIBLE_DEVICES'] = task.gpus.join(',')
  return { ...options, ...deviceOptions(given, { ...task, cores: Math.min(task.cores, availableCores()) }) }
}

/** Returns the multiaddrs of `ports` on the first hosts of a host list. */
async function seedsOf({ env, output }: Context, hostList: string, ports: number[]): Promise<string[]> {
  const addresses = await Promise.all(
    firstHosts(hostList, SEED_HOSTS).map(host =>
      addressOf(host, env).catch(error => output.warn(`cannot find the address of Slurm node ${host}: ${error.message}`))
    )
  )
  return addresses.flatMap(address => (address === undefined ? [] : ports.map(port => `/ip4/${address}/tcp/${port}`)))
}
