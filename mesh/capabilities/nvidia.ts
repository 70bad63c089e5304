import { type ExecFileException, execFile } from 'node:child_process'
import { AbortedError } from '../../common/index.ts'
import type { Device } from './types.ts'
import { type Gpu, MAX_GPUS, visibleGpus } from './visible-gpus.ts'

const CSV = '--format=csv,noheader,nounits'
/** Without persistence mode the driver initializes each GPU for every query, which takes seconds per GPU. */
const TIMEOUT_MS = 60_000
/** WSL 2 keeps `nvidia-smi` here, which is not on the PATH of a service or of a login over SSH. */
const WSL_FOLDER = '/usr/lib/wsl/lib'
const MAX_OUTPUT_BYTES = 1024 * 1024

/** The result of {@link findGpus}. */
export interface GpuQuery {
  devices: Device[]
  /** True if this process may use only a part of the machine's GPUs, because of CUDA_VISIBLE_DEVICES or MIG. */
  hidden?: boolean
  /** Why the list is empty or may be wrong, if `nvidia-smi` is installed. */
  problem?: string
  /** The driver's version, such as `580.65.06`. Only `versions: true` reports it. */
  driver?: string
  /** Compute capabilities, such as 8.6, by device UUID. Only `versions: true` reports them, and old drivers do not. */
  computeCapabilities?: Record<string, number>
}

/** Settings of {@link findGpus}. */
export interface FindGpusOptions {
  signal?: AbortSignal
  /** The name or path of `nvidia-smi`. */
  command?: string
  /** The time limit of each query, in milliseconds. */
  timeout?: number
  /** @default CUDA_VISIBLE_DEVICES, which `nvidia-smi` ignores */
  visible?: string
  /** Whether to also report the driver's version and the compute capabilities. */
  versions?: boolean
}

/** Runs `nvidia-smi` with these arguments. */
type Smi = (...args: string[]) => Promise<{ error: ExecFileException | null; stdout: string }>

/**
 * Lists the NVIDIA GPUs that this process may use. A GPU that is partitioned with MIG is listed as its instances.
 *
 * @throws AbortedError
 */
export async function findGpus(options: FindGpusOptions = {}): Promise<GpuQuery> {
  const { signal, command = 'nvidia-smi', timeout = TIMEOUT_MS, visible = process.env['CUDA_VISIBLE_DEVICES'] } = options
  const smi = nvidiaSmi(options)
  // Only the listing shows MIG instances. If it fails, whole GPUs are offered, and CUDA uses the first instance of each.
  const [{ error, stdout }, listing] = await Promise.all([smi('--query-gpu=index,uuid,name,memory.total', CSV), smi('-L')])
  if (error?.code === 'ENOENT') return { devices: [] }
  if (error?.killed && typeof error.code !== 'string') {
    const fix = 'without persistence mode it initializes every GPU first; run nvidia-smi -pm 1 as root'
    return { devices: [], problem: `${command} failed: no answer within ${timeout / 1000} s; ${fix}` }
  }
  const gpus = parseNvidiaSmi(stdout).map((device): Gpu => ({ device, instances: migInstancesOf(device, listing.stdout) }))
  // After some warnings, such as one about a damaged infoROM, the list is complete although the exit code is not 0.
  if (error !== null && (typeof error.code !== 'number' || gpus.length === 0))
    return { devices: [], problem: `${command} failed: ${(stdout.trim() || error.message).split('\n')[0]!.slice(0, 200)}` }
  const found: GpuQuery = await visibleGpus(gpus, visible, { signal, timeout })
  if (gpus.length === 0 && found.devices.length === 0) return { devices: [], problem: `${command} lists no GPU` }
  return options.versions ? { ...found, ...(await versionsOf(gpus, smi)) } : found
}

/** What a GPU is doing. A value is absent if the driver does not report it. */
export interface GpuUse {
  memoryBytes?: number
  /** The share of the time in which a kernel was running, in [0, 1]. */
  utilization?: number
}

/** Returns the use of each NVIDIA GPU by its UUID. The map is empty if `nvidia-smi` fails. @throws AbortedError */
export async function measureGpus(options: Pick<FindGpusOptions, 'signal' | 'command'> = {}): Promise<Map<string, GpuUse>> {
  const { stdout } = await nvidiaSmi(options)('--query-gpu=uuid,memory.used,utilization.gpu', CSV)
  const rows = stdout.matchAll(/^(GPU-[\w-]+), *(?:(\d+)|[^,\n]*), *(\d+)?/gm)
  return new Map(
    Array.from(rows, ([, uuid, mebibytes, percent]) => [
      uuid!,
      { ...(mebibytes && { memoryBytes: Number(mebibytes) * 2 ** 20 }), ...(percent && { utilization: Number(percent) / 100 }) }
    ])
  )
}

/** Whether the driver confirms that this machine has several GPUs, which can all read each other's memory. @throws AbortedError */
export async function havePeerAccess(options: Pick<FindGpusOptions, 'signal' | 'command'> = {}): Promise<boolean> {
  const { stdout } = await nvidiaSmi(options)('topo', '-p2p', 'r')
  const lines = stdout.split('\n').map(line => line.trim().split(/\s+/))
  // Each GPU's row has an X in its own column, which the heading lacks.
  const rows = lines.filter(([name, ...cells]) => /^GPU\d+$/.test(name!) && cells.includes('X'))
  return rows.length > 1 && rows.every(([, ...cells]) => cells.every(cell => cell === 'X' || cell === 'OK'))
}

/** Returns each GPU's PCI address, as sysfs spells it, by its UUID. @throws AbortedError */
export async function busAddressesOfGpus(options: Pick<FindGpusOptions, 'signal' | 'command'> = {}): Promise<Map<string, string>> {
  const { stdout } = await nvidiaSmi(options)('--query-gpu=pci.bus_id,uuid', CSV)
  const rows = stdout.matchAll(/^0*(\w{4,}:\w\w:\w\w\.\w), *(GPU-[\w-]+)/gm)
  return new Map(Array.from(rows, ([, address, uuid]) => [uuid!, address!.toLowerCase()]))
}

function nvidiaSmi({ signal, command = 'nvidia-smi', timeout = TIMEOUT_MS }: FindGpusOptions): Smi {
  const env = { ...process.env, LC_ALL: 'C', PATH: `${process.env['PATH'] ?? '/usr/bin:/bin'}:${WSL_FOLDER}` }
  const settings = { timeout, killSignal: 'SIGKILL' as const, maxBuffer: MAX_OUTPUT_BYTES, signal, env }
  return async (...args) => {
    const { promise, resolve } = Promise.withResolvers<Awaited<ReturnType<Smi>>>()
    try {
      execFile(command, args, settings, (error, stdout) => resolve({ error, stdout }))
    } catch (error) {
      // Some errors, such as ENOTDIR, are thrown instead of being passed to the callback.
      resolve({ error: error as ExecFileException, stdout: '' })
    }
    const result = await promise
    if (signal?.aborted) throw new AbortedError('looking for GPUs was aborted')
    return result
  }
}

async function versionsOf(gpus: Gpu[], smi: Smi): Promise<Pick<GpuQuery, 'driver' | 'computeCapabilities'>> {
  // These are two queries because an old driver rejects a whole query that names compute_cap.
  const [drivers, capabilities] = await Promise.all([smi('--query-gpu=driver_version', CSV), smi('--query-gpu=uuid,compute_cap', CSV)])
  const driver = /^\d+(?:\.\d+)+/m.exec(drivers.stdout)?.[0]
  const computeCapabilities: Record<string, number> = {}
  for (const [, uuid, capability] of capabilities.stdout.matchAll(/^(GPU-[\w-]+), *(\d+\.\d+)/gm)) {
    const gpu = gpus.find(({ device }) => device.uuid === uuid)
    for (const device of gpu === undefined ? [] : [gpu.device, ...gpu.instances]) computeCapabilities[device.uuid!] = Number(capability)
  }
  return { ...(driver === undefined ? {} : { driver }), computeCapabilities }
}

/** Finds the MIG instances of one GPU in the output of `nvidia-smi -L`, where they are indented below the GPU's own line. */
function migInstancesOf(gpu: Device, listing: string): Device[] {
  const section = listing.split(/^(?=GPU )/m).find(text => text.includes(`(UUID: ${gpu.uuid})`)) ?? ''
  const instances = section.matchAll(/^ +MIG (\S{1,32}) +Device +\d+: \(UUID: (MIG-[\w/-]{1,120})\)/gm)
  // The memory is left out: the profile's name only approximates it.
  return Array.from(instances, ([, profile, uuid]) => ({
    id: gpu.id,
    uuid: uuid!,
    kind: 'gpu',
    name: `${gpu.name.slice(0, 90)} MIG ${profile}`,
    providers: []
  }))
}

/**
 * Parses the output of `nvidia-smi --query-gpu=index,uuid,name,memory.total --format=csv,noheader,nounits`, and skips its errors and
 * notices. A GPU has no `memory` if that field is `[N/A]` (unified memory) or `[Insufficient Permissions]` (a container with MIG).
 */
export function parseNvidiaSmi(text: string): Device[] {
  const devices: Device[] = []
  for (const line of text.split('\n', MAX_GPUS)) {
    // A name may contain commas; the other fields never do.
    const match = /^\s*(\d{1,4})\s*,\s*((?:GPU|MIG)-[\w-]{1,64})\s*,\s*([^\s,].*?)\s*,\s*(?:(\d{1,9})|\[[^\],]+\]|N\/A)\s*$/.exec(line)
    if (match === null || devices.some(d => d.uuid === match[2])) continue
    const [, index, uuid, name, mebibytes] = match as unknown as [string, string, string, string, string?]
    devices.push({
      id: `gpu:${Number(index)}`,
      uuid,
      kind: 'gpu',
      name: name.slice(0, 128),
      ...(mebibytes === undefined ? {} : { memory: Number(mebibytes) * 2 ** 20 }),
      providers: []
    })
  }
  return devices
}
