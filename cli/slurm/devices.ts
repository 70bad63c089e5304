import type { StartNodeOptions } from '../../node/service-types.ts'
import { countAt } from './host-list.ts'

type DeviceOptions = Pick<StartNodeOptions, 'gpus' | 'cpus' | 'threads'>

/** The devices that Slurm has allocated to one task. */
export interface TaskDevices {
  cores: number
  /** The task's entries of CUDA_VISIBLE_DEVICES. */
  gpus: string[]
  /** Whether the job has GPUs on this host, even if other tasks have all of them. */
  hostHasGpus: boolean
}

/** With any of these variables, Slurm has given each task a list of GPUs of its own. */
const GPU_BINDINGS = ['SLURM_GPUS_PER_TASK', 'SLURM_GPU_BIND', 'SLURM_TRES_BIND', 'SLURMD_TRES_BIND', 'SLURM_NTASKS_PER_GPU']

/**
 * Reads the devices of this task. Slurm enforces an allocation only on clusters that are set up for it, so a node must limit itself.
 *
 * @returns undefined outside the allocated hosts, as in the shell that `salloc` starts on a login host
 */
export function taskDevices(env: NodeJS.ProcessEnv): TaskDevices | undefined {
  const coresOnHost = Number(env['SLURM_CPUS_ON_NODE'])
  if (!(coresOnHost >= 1)) return undefined
  const tasks = countAt(env['SLURM_STEP_TASKS_PER_NODE'] ?? '', Number(env['SLURM_NODEID'])) ?? 1
  const cores = Number(env['SLURM_CPUS_PER_TASK']) || Math.max(1, Math.floor(coresOnHost / tasks))
  const visible = (env['CUDA_VISIBLE_DEVICES'] ?? '').split(',').filter(entry => !['', '-1', 'NoDevFiles'].includes(entry))
  // With --gres or --gpus-per-node, every task on a host sees all of the job's GPUs, so the tasks divide them.
  const shared = visible.length === Number(env['SLURM_GPUS_ON_NODE']) && !GPU_BINDINGS.some(name => env[name])
  const gpus = shared ? visible.filter((_, i) => i % tasks === Number(env['SLURM_LOCALID'] ?? 0)) : visible
  return { cores, gpus, hostHasGpus: visible.length > 0 }
}

/** Chooses the devices that the user's flags leave open. */
export function deviceOptions({ gpus, cpus, threads }: DeviceOptions, task: TaskDevices): DeviceOptions {
  if (cpus !== undefined || (gpus ?? 0) > 0) return { gpus, cpus, threads }
  // A task that is left without a GPU does not train, because a CPU trainer would slow down the others.
  if (gpus === undefined && task.hostHasGpus) return { gpus: task.gpus.length, cpus: 0, threads }
  return { gpus: 0, cpus: Math.max(1, Math.floor(task.cores / (threads ?? task.cores))), threads: threads ?? task.cores }
}
