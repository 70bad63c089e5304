import { type ExecFileException, execFile } from 'node:child_process'
import { AbortedError } from '../../common/index.ts'
import type { Device } from './types.ts'

const QUERY = ['--query-gpu=index,uuid,name,memory.total', '--format=csv,noheader,nounits']
/** Without persistence mode the driver starts each GPU anew for it, which takes seconds a GPU, ms. */
const TIMEOUT = 60_000
const MAX_OUTPUT = 1024 * 1024
const MAX_GPUS = 256

/** What the vendor's tool was asked, and how it went. */
export interface GpuQuery {
  devices: Device[]
  /** The machine has more than these, which CUDA_VISIBLE_DEVICES keeps from this process. */
  hidden?: boolean
  /** Why there are none, when the tool is there and failed. */
  problem?: string
}

/**
 * The NVIDIA GPUs of this machine, through `nvidia-smi` when it is installed, within a minute.
 *
 * @param command - the tool's name or path
 * @param visible - what CUDA_VISIBLE_DEVICES leaves to this process; the tool takes no notice of it
 * @throws AbortedError
 */
export async function findGpus(
  options: { signal?: AbortSignal; command?: string; timeout?: number; visible?: string } = {}
): Promise<GpuQuery> {
  const { signal, command = 'nvidia-smi', timeout = TIMEOUT, visible = process.env['CUDA_VISIBLE_DEVICES'] } = options
  const { promise, resolve } = Promise.withResolvers<{ error: ExecFileException | null; stdout: string }>()
  const settings = { timeout, killSignal: 'SIGKILL' as const, maxBuffer: MAX_OUTPUT, signal, env: { ...process.env, LC_ALL: 'C' } }
  try {
    execFile(command, QUERY, settings, (error, stdout) => resolve({ error, stdout }))
  } catch (error) {
    // Some ways of not being there are thrown at once.
    resolve({ error: error as ExecFileException, stdout: '' })
  }
  const { error, stdout } = await promise
  if (signal?.aborted) throw new AbortedError('looking for GPUs was aborted')
  if (error?.code === 'ENOENT') return { devices: [] }
  if (error?.killed && typeof error.code !== 'string') {
    const mend = 'where persistence mode is off it starts every GPU first: nvidia-smi -pm 1, as root, turns it on'
    return { devices: [], problem: `${command} failed: no answer within ${timeout / 1000} s; ${mend}` }
  }
  const devices = parseNvidiaSmi(stdout)
  // With some warnings, as of a damaged infoROM, it lists all and ends with another code than 0.
  if (error !== null && (typeof error.code !== 'number' || devices.length === 0))
    return { devices: [], problem: `${command} failed: ${(stdout.trim() || error.message).split('\n')[0]!.slice(0, 200)}` }
  const instances = visible === undefined ? [] : migInstances(visible)
  if (instances.length > 0) return { devices: instances, hidden: true }
  if (devices.length === 0) return { devices, problem: `${command} lists no GPU` }
  const left = visible === undefined ? devices : visibleGpus(devices, visible)
  return left.length > 0
    ? { devices: left, hidden: left.length < devices.length }
    : { devices: left, problem: `CUDA_VISIBLE_DEVICES=${visible} leaves none of ${devices.length} GPUs` }
}

/** Reads CUDA_VISIBLE_DEVICES as CUDA does: indices, or beginnings of UUIDs, up to the first that names no GPU. */
function visibleGpus(devices: Device[], list: string): Device[] {
  const left: Device[] = []
  for (const word of list.split(',').map(w => w.trim())) {
    const device = devices.find(d => (/^\d+$/.test(word) ? d.id === `gpu:${Number(word)}` : word !== '' && d.uuid?.startsWith(word)))
    if (device === undefined || left.includes(device)) break
    left.push(device)
  }
  return left
}

/** The parts of GPUs (MIG) that CUDA_VISIBLE_DEVICES names, each a device of its own: queries list only whole GPUs, and not all where parts are lent. */
function migInstances(list: string): Device[] {
  const uuids = new Set(list.split(',').map(word => word.trim()))
  const instances = [...uuids].filter(uuid => /^MIG-[\w/-]{1,128}$/.test(uuid)).slice(0, MAX_GPUS)
  return instances.map((uuid, i) => ({ id: `gpu:${i}`, uuid, kind: 'gpu', name: 'NVIDIA MIG instance', providers: [] }))
}

/**
 * The GPUs in the output of `nvidia-smi --query-gpu=index,uuid,name,memory.total --format=csv,noheader,nounits`. Lines of another
 * form (errors, notices, `[N/A]` fields of a lost GPU) are passed over.
 */
export function parseNvidiaSmi(text: string): Device[] {
  const devices: Device[] = []
  for (const line of text.split('\n', MAX_GPUS)) {
    // A name may hold commas; the other fields never do.
    const match = /^\s*(\d{1,4})\s*,\s*((?:GPU|MIG)-[\w-]{1,64})\s*,\s*([^\s,].*?)\s*,\s*(\d{1,9})\s*$/.exec(line)
    if (match === null || devices.some(d => d.uuid === match[2])) continue
    const [, index, uuid, name, mebibytes] = match as unknown as [string, string, string, string, string]
    devices.push({
      id: `gpu:${Number(index)}`,
      uuid,
      kind: 'gpu',
      name: name.slice(0, 128),
      memory: Number(mebibytes) * 2 ** 20,
      providers: []
    })
  }
  return devices
}
