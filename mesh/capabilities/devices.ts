import { cpus } from 'node:os'
import { InvalidParametersError, type Logger, MAX_SLOTS, silentLogger } from '../../common/index.ts'
import { availableCores, memoryLimit } from '../../native/index.ts'
import { findGpus, type GpuQuery } from './nvidia.ts'
import type { Device } from './types.ts'

/** Settings of {@link findDevices}. */
export interface FindDevicesOptions {
  signal?: AbortSignal
  /** GPUs to offer; refused when fewer are visible. @default all of them */
  gpus?: number
  /** CPU slots to offer. @default 0 with a usable GPU, else 1 */
  cpus?: number
  /** The execution providers of which a session has run on `device`; one with none is named, and holds no trainer. */
  probe(device: Device): Promise<string[]>
  /** The vendor's tool. @default nvidia-smi */
  command?: string
  /** @default CUDA_VISIBLE_DEVICES */
  visible?: string
  logger?: Logger
}

/**
 * The devices of this machine: GPUs on which a session has run, and CPU slots, which trainers may hold; then GPUs on which none has.
 *
 * @throws InvalidParametersError when fewer GPUs than asked for are usable; it says what was found
 */
export async function findDevices(options: FindDevicesOptions): Promise<Device[]> {
  const log = (options.logger ?? silentLogger).child('devices')
  const { devices: found, problem, hidden = false }: GpuQuery = options.gpus === 0 ? { devices: [] } : await findGpus(options)
  if (problem !== undefined) log.warn(problem)
  const idle: Device[] = []
  const tried = async (device: Device): Promise<Device[]> => {
    const providers = await options.probe(device).catch(error => {
      log.warn(`no session runs on ${device.name} (${device.id}), which holds no trainer: ${(error as Error).message}; see mesh doctor`)
      return []
    })
    if (providers.length > 0) return [{ ...device, providers }]
    if (device.kind === 'gpu') idle.push({ ...device, providers })
    return []
  }
  let gpus: Device[] = []
  const wanted = options.gpus ?? found.length
  // Where one fails the next takes its place.
  for (let next = 0; gpus.length < wanted && next < found.length; ) {
    const batch = found.slice(next, next + wanted - gpus.length)
    next += batch.length
    const offered = [...gpus, ...(await Promise.all(batch.map(tried))).flat()]
    gpus = found.length < 2 && !hidden ? offered : oneByWebGpu(offered, hidden, log)
    idle.push(...offered.filter(gpu => !gpus.some(g => g.id === gpu.id)).map(gpu => ({ ...gpu, providers: [] })))
  }
  if (options.gpus !== undefined && gpus.length < options.gpus) {
    const reason =
      problem ??
      (found.length === 0 ? 'nvidia-smi is not installed' : `${found.map(d => d.name).join(', ')} visible, ${gpus.length} usable`)
    throw new InvalidParametersError(
      `--gpus ${options.gpus}: ${gpus.length} GPUs can train here (${reason}); to train on the CPU give --cpus N`
    )
  }
  const slots = options.cpus ?? (gpus.length > 0 ? 0 : 1)
  const cores = availableCores()
  if (!Number.isInteger(slots) || slots < 0 || slots > MAX_SLOTS) {
    throw new InvalidParametersError(`--cpus ${slots}: give a whole number from 0 to ${MAX_SLOTS}; this machine has ${cores} cores`)
  }
  if (slots > cores) log.warn(`${slots} CPU slots on ${cores} cores: trainers will share them`)
  if (slots === 0) return [...gpus, ...idle]
  const cpu: Omit<Device, 'id'> = {
    kind: 'cpu',
    name: cpus()[0]?.model.trim().slice(0, 128) || process.arch,
    memory: memoryLimit(),
    providers: []
  }
  const [first] = await tried({ id: 'cpu:0', ...cpu })
  return [...gpus, ...(first === undefined ? [] : Array.from({ length: slots }, (_, i) => ({ ...first, id: `cpu:${i}` }))), ...idle]
}

/**
 * WebGPU takes the machine's first GPU, whichever it is meant for, and CUDA the one it is told: of several GPUs one at the most can be
 * offered by WebGPU, and none beside others by CUDA, or two trainers would share one.
 *
 * @param hidden - some are not this node's, and the first may be one of those
 */
function oneByWebGpu(gpus: Device[], hidden: boolean, log: Logger): Device[] {
  const byCuda = gpus.filter(gpu => gpu.providers.includes('cuda')).map(gpu => ({ ...gpu, providers: ['cuda'] }))
  const offered = byCuda.length > 0 || hidden ? byCuda : gpus.slice(0, 1)
  for (const { id, name } of gpus.filter(gpu => !offered.some(o => o.id === gpu.id))) {
    log.warn(`${name} (${id}) holds no trainer: WebGPU cannot be told which of several GPUs to use; CUDA can, see mesh doctor`)
  }
  return offered
}
