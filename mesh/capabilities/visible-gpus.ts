// Applies CUDA_VISIBLE_DEVICES to the GPUs that nvidia-smi lists. The two do not number GPUs alike: nvidia-smi follows the PCI bus, and
// CUDA puts the fastest GPU first unless CUDA_DEVICE_ORDER is PCI_BUS_ID. Trainers are pinned by UUID, which means the same to both.
import { AbortedError } from '../../common/index.ts'
import { cudaDeviceUuids } from '../../native/index.ts'
import type { Device } from './types.ts'

export const MAX_GPUS = 256
/** The start of the `uuid` of an AMD GPU. Its id is `gpu:` and its place among the GPUs that the node sees. */
export const ROCM_PREFIX = 'ROCM-'

/** Returns the environment variables that restrict a child process to these of the node's GPUs, in this order. */
export function onlyVisible(gpus: readonly { id?: string; uuid: string }[], env = process.env): Record<string, string> {
  if (!gpus.some(({ uuid }) => uuid.startsWith(ROCM_PREFIX))) return { CUDA_VISIBLE_DEVICES: gpus.map(({ uuid }) => uuid).join() }
  // HIP reads the second variable only without the first. Both count among the GPUs of ROCR_VISIBLE_DEVICES, which the child inherits.
  const entries = (env['HIP_VISIBLE_DEVICES'] ?? env['CUDA_VISIBLE_DEVICES'])?.split(',')
  const places = gpus.map(({ id = '' }) => Number(id.slice('gpu:'.length)))
  const visible = places.map(place => entries?.[place]?.trim() ?? place).join()
  return { HIP_VISIBLE_DEVICES: visible, CUDA_VISIBLE_DEVICES: visible }
}

/**
 * Like {@link onlyVisible}, but with numbers where those are exact, because some libraries cannot read UUIDs. They are not exact with MIG,
 * and an operator who lists UUIDs may have a reason.
 *
 * @param all - the UUIDs of all GPUs of the node
 */
export function onlyVisibleByNumber(
  gpus: readonly { id: string; uuid: string }[],
  all: string[],
  env = process.env
): Record<string, string> {
  const hasNumbers = all.every(uuid => uuid.startsWith('GPU-')) && !/GPU-|MIG-/.test(env['CUDA_VISIBLE_DEVICES'] ?? '')
  if (!hasNumbers) return onlyVisible(gpus, env)
  return { CUDA_VISIBLE_DEVICES: gpus.map(({ id }) => id.slice('gpu:'.length)).join(), CUDA_DEVICE_ORDER: 'PCI_BUS_ID' }
}

/** A physical GPU and its MIG instances, if it has any. */
export interface Gpu {
  device: Device
  instances: Device[]
}

interface Selection {
  devices: Device[]
  problem?: string
}

type CudaOptions = Parameters<typeof cudaDeviceUuids>[1]

/**
 * Returns the devices that CUDA would use, and whether they are only a part of the machine's GPUs.
 *
 * @param visible - the value of CUDA_VISIBLE_DEVICES
 * @throws AbortedError
 */
export async function visibleGpus(
  gpus: Gpu[],
  visible: string | undefined,
  options: CudaOptions
): Promise<Selection & { hidden: boolean }> {
  const { devices, problem }: Selection =
    visible === undefined
      ? { devices: gpus.flatMap(({ device, instances }) => (instances.length > 0 ? instances : [device])) }
      : await select(gpus, visible, options)
  if (devices.length === 0) {
    return { devices, hidden: true, problem: problem ?? `CUDA_VISIBLE_DEVICES=${visible} leaves none of ${gpus.length} GPUs` }
  }
  const hasInstances = devices.some(device => device.uuid?.startsWith('MIG-'))
  return {
    // MIG instances have no index of their own.
    devices: hasInstances ? devices.slice(0, MAX_GPUS).map((device, i) => ({ ...device, id: `gpu:${i}` })) : devices,
    hidden: hasInstances || devices.length < gpus.length,
    ...(problem === undefined ? {} : { problem })
  }
}

async function select(gpus: Gpu[], visible: string, options: CudaOptions): Promise<Selection> {
  const entries = visible.split(',').map(entry => entry.trim())
  const inBusOrder = selectInBusOrder(gpus, entries)
  const partitioned = gpus.some(({ instances }) => instances.length > 0)
  const sameOrder = process.env['CUDA_DEVICE_ORDER'] === 'PCI_BUS_ID' || new Set(gpus.map(({ device }) => device.name)).size === 1
  const orderIsIrrelevant =
    !entries.some(isIndex) || inBusOrder.length === 0 || (!partitioned && (sameOrder || inBusOrder.length === gpus.length))
  if (orderIsIrrelevant) return { devices: inBusOrder }
  const unknown = (reason: string): string =>
    `cannot tell which GPUs CUDA_VISIBLE_DEVICES=${visible} selects, because nvidia-smi may number them differently (${reason}); ` +
    `list UUIDs from nvidia-smi -L instead${partitioned ? '' : ', or set CUDA_DEVICE_ORDER=PCI_BUS_ID'}`
  try {
    const uuids = await cudaDeviceUuids(visible, options)
    // Without the driver no trainer can run on these GPUs, so a wrong guess only affects which of them are shown.
    if (uuids === undefined) return { devices: inBusOrder, problem: unknown('libcuda.so.1 is missing') }
    const all = gpus.flatMap(({ device, instances }) => [device, ...instances])
    return { devices: uuids.flatMap(uuid => all.filter(device => device.uuid?.slice('GPU-'.length).replaceAll('-', '') === uuid)) }
  } catch (error) {
    if (options.signal?.aborted) throw new AbortedError('looking for GPUs was aborted')
    // A guess could take a GPU that belongs to another job.
    return { devices: [], problem: unknown((error as Error).message) }
  }
}

/** Resolves indices, prefixes of UUIDs and MIG UUIDs. As in CUDA, the first entry that names no device ends the list. */
function selectInBusOrder(gpus: Gpu[], entries: string[]): Device[] {
  const selected: Device[] = []
  for (const entry of entries) {
    const device = deviceNamed(gpus, entry)
    if (device === undefined || selected.some(({ uuid }) => uuid === device.uuid)) break
    selected.push(device)
  }
  return selected
}

function deviceNamed(gpus: Gpu[], entry: string): Device | undefined {
  if (/^MIG-[\w/-]{1,120}$/.test(entry)) {
    // The listing may omit an instance, or show another form of its UUID. Running a session on it shows whether it exists.
    const unlisted: Device = { id: 'gpu:0', uuid: entry, kind: 'gpu', name: 'NVIDIA MIG instance', providers: [] }
    return gpus.flatMap(({ instances }) => instances).find(({ uuid }) => uuid === entry) ?? unlisted
  }
  const gpu = gpus.find(({ device }) =>
    isIndex(entry) ? device.id === `gpu:${Number(entry)}` : entry !== '' && device.uuid?.startsWith(entry)
  )
  // For a partitioned GPU, CUDA uses the first instance.
  return gpu?.instances[0] ?? gpu?.device
}

function isIndex(entry: string): boolean {
  return /^\d+$/.test(entry)
}
