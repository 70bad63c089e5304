import { cpus } from 'node:os'
import { InvalidParametersError, type Logger, MAX_SLOTS, silentLogger } from '../../common/index.ts'
import { availableCores, memoryLimit } from '../../native/index.ts'
import { findGpus, type GpuQuery } from './nvidia.ts'
import { type Device, isPytorchOnly, usable } from './types.ts'

/** Settings of {@link findDevices}. */
export interface FindDevicesOptions {
  signal?: AbortSignal
  /** The number of GPUs to offer. It is an error if fewer are usable. @default all of them */
  gpus?: number
  /** CPU slots to offer. @default 0 if `gpus` is above 0 or ONNX Runtime can use a GPU, else as many as it takes to use all cores */
  cpus?: number
  /** The number of CPU threads per device. @default 1, except that a single CPU slot gets all cores if `cpus` is not set either */
  threads?: number
  /** Returns the execution providers on which a test session succeeds on `device`. A GPU with none is listed but gets no trainer. */
  probe(device: Device): Promise<string[]>
  /** Lists the GPUs of a machine that has none from NVIDIA. */
  findOthers?(): Promise<GpuQuery>
  /** What to tell a user whose GPUs are visible, but fail their probe. */
  remedy?: string
  /** The name or path of `nvidia-smi`. @default nvidia-smi */
  command?: string
  /** @default CUDA_VISIBLE_DEVICES */
  visible?: string
  logger?: Logger
}

/**
 * Finds the devices of this machine. It returns the usable GPUs, then the CPU slots, and then the GPUs that cannot run a trainer.
 *
 * @throws InvalidParametersError if fewer GPUs are usable than were requested; the message says what was found
 */
export async function findDevices(options: FindDevicesOptions): Promise<Device[]> {
  const log = (options.logger ?? silentLogger).child('devices')
  const cores = availableCores()
  if (options.threads !== undefined && !(Number.isInteger(options.threads) && options.threads >= 1 && options.threads <= cores)) {
    throw new InvalidParametersError(
      `--threads ${options.threads}: give a whole number from 1 to ${cores}, the cores that this node may use`
    )
  }
  const { devices: found, problem, hidden = false }: GpuQuery = options.gpus === 0 ? { devices: [] } : await findAnyGpus(options)
  if (problem !== undefined) log.warn(problem)
  const unusable: Device[] = []
  const probeDevice = async (device: Device): Promise<Device[]> => {
    const providers = await options.probe(device).catch(error => {
      log.warn(`no session runs on ${device.name} (${device.id}), which holds no trainer: ${(error as Error).message}; see mesh doctor`)
      return []
    })
    if (providers.length > 0) return [{ ...device, providers }]
    if (device.kind === 'gpu') unusable.push({ ...device, providers })
    return []
  }
  let gpus: Device[] = []
  const wanted = options.gpus ?? found.length
  // If a GPU fails its probe, the next one takes its place.
  for (let next = 0; gpus.length < wanted && next < found.length;) {
    const batch = found.slice(next, next + wanted - gpus.length)
    next += batch.length
    const offered = [...gpus, ...(await Promise.all(batch.map(probeDevice))).flat()]
    gpus = found.length < 2 && !hidden ? offered : withoutSharedGpus(offered, hidden, log)
    unusable.push(...offered.filter(gpu => !gpus.some(g => g.id === gpu.id)).map(gpu => ({ ...gpu, providers: [] })))
  }
  if (options.gpus !== undefined && gpus.length < options.gpus) {
    const reason =
      problem ??
      (found.length === 0 ? 'nvidia-smi is not installed' : `${found.map(d => d.name).join(', ')} visible, ${gpus.length} usable`)
    const remedy = unusable.length === 0 || options.remedy === undefined ? '' : `${options.remedy}; `
    throw new InvalidParametersError(
      `--gpus ${options.gpus}: ${gpus.length} GPUs can train here (${reason}); ${remedy}to train on the CPU give --cpus N`
    )
  }
  // Beside GPUs that only PyTorch can use, the other jobs still need the CPU.
  const needsCpu = gpus.length === 0 || (options.gpus === undefined && gpus.every(isPytorchOnly))
  const threads = options.threads ?? (options.cpus === undefined && needsCpu ? cores : 1)
  const slots = options.cpus ?? (needsCpu ? Math.floor(cores / threads) : 0)
  const threaded = threads > 1 ? { threads } : {}
  if (options.threads !== undefined) gpus = gpus.map(gpu => ({ ...gpu, ...threaded }))
  if (!Number.isInteger(slots) || slots < 0 || slots > MAX_SLOTS) {
    throw new InvalidParametersError(`--cpus ${slots}: give a whole number from 0 to ${MAX_SLOTS}; this machine has ${cores} cores`)
  }
  if (slots * threads > cores) {
    log.warn(`${slots} CPU slots${threads > 1 ? ` of ${threads} threads` : ''} on ${cores} cores: trainers will share them`)
  }
  if (slots === 0) return [...gpus, ...unusable]
  const cpu: Omit<Device, 'id'> = {
    kind: 'cpu',
    name: cpus()[0]?.model.trim().slice(0, 128) || process.arch,
    memory: memoryLimit(),
    providers: [],
    ...threaded
  }
  const [first] = await probeDevice({ id: 'cpu:0', ...cpu })
  return [...gpus, ...(first === undefined ? [] : Array.from({ length: slots }, (_, i) => ({ ...first, id: `cpu:${i}` }))), ...unusable]
}

async function findAnyGpus(options: FindDevicesOptions): Promise<GpuQuery> {
  const nvidia = await findGpus(options)
  if (nvidia.devices.length > 0 || options.findOthers === undefined) return nvidia
  const others = await options.findOthers()
  return others.devices.length > 0 ? others : { ...others, ...nvidia }
}

/**
 * Keeps two trainers from sharing a GPU on a machine that has several. CUDA and PyTorch can select a GPU, but WebGPU always uses the first
 * one. So WebGPU is offered for a single GPU, and only if none supports CUDA.
 *
 * @param hidden - whether some GPUs are hidden from this node. The first GPU may be one of them, so WebGPU is not used.
 */
function withoutSharedGpus(gpus: Device[], hidden: boolean, log: Logger): Device[] {
  const byWebGpu = hidden || gpus.some(gpu => gpu.providers.includes('cuda')) ? undefined : gpus[0]
  const offered = usable(gpus.map(gpu => (gpu === byWebGpu ? gpu : { ...gpu, providers: gpu.providers.filter(name => name !== 'webgpu') })))
  for (const { id, name } of gpus.filter(gpu => !offered.some(o => o.id === gpu.id))) {
    log.warn(`${name} (${id}) holds no trainer: WebGPU cannot be told which of several GPUs to use; CUDA can, see mesh doctor`)
  }
  return offered
}
