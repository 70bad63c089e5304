import { existsSync } from 'node:fs'
import { createRequire } from 'node:module'
import { cpus } from 'node:os'
import { join } from 'node:path'
import { bytes, quote } from '../../common/text/index.ts'
import type { Device, GpuQuery } from '../../mesh/index.ts'
import type { Finding, Machine } from './finding.ts'

/** ONNX Runtime's CUDA provider is built for CUDA 13, which needs this driver and dropped the GPUs before Turing. */
const MIN_DRIVER = 580
const MIN_COMPUTE_CAPABILITY = 7.5

/** How to make each execution provider work. */
export const fixes: Record<string, string> = {
  cpu: 'ONNXRUNTIME_NODE_INSTALL=skip npm install onnxruntime-node',
  cuda:
    `${proxySetting()}ONNXRUNTIME_NODE_INSTALL=cuda12 ${providerInstaller()}; despite that name it needs CUDA 13, cuDNN 9, ` +
    `driver ${MIN_DRIVER} or newer, and a Turing or newer GPU (not Pascal or Volta)`,
  webgpu: "apt-get install libvulkan1 mesa-vulkan-drivers, or the Vulkan 1.3 driver of the GPU's maker"
}

/** Returns the command of ONNX Runtime's installer with full paths, because pip puts neither it nor Node.js where a shell would look. */
function providerInstaller(): string {
  const script = 'onnxruntime-node/script/install.js'
  const folders = createRequire(import.meta.url).resolve.paths(script) ?? []
  const path = folders.map(folder => join(folder, script)).find(existsSync) ?? join('node_modules', script)
  return `${quote(process.execPath)} ${quote(path)}`
}

/** The installer reads a variable of its own. The command names the usual one, because a proxy's URL may contain a password. */
export function proxySetting(env = process.env): string {
  const name = ['https_proxy', 'HTTPS_PROXY'].find(name => env[name])
  return name === undefined || env['GLOBAL_AGENT_HTTPS_PROXY'] ? '' : `GLOBAL_AGENT_HTTPS_PROXY="$${name}" `
}

/** Checks the GPUs and ONNX Runtime's execution providers. A provider counts as working only after a session has run on it. */
export async function checkEngine(machine: Machine): Promise<Finding[]> {
  const gpus = await machine.gpus()
  const findings = [...gpus.devices.map(device => checkGpu(device, gpus)), ...checkDiscovery(gpus), ...checkDriver(gpus)]
  // WebGPU is tried without an NVIDIA GPU too, because it runs on GPUs of other makers.
  for (const name of ['cpu', 'cuda', 'webgpu']) findings.push(await checkProvider(machine, name, gpus))
  if (gpus.devices.length > 0) {
    const message = 'by default, two runs on a GPU with the same seed do not repeat bit for bit'
    const mend = 'add --deterministic to mesh train if you need identical bits; mesh doctor --gpu checks that the GPUs train correctly'
    findings.push({ check: 'gpu repeatability', standing: 'lacks', message, mend })
  }
  return findings
}

function checkGpu({ id, uuid = '', name, memory }: Device, { computeCapabilities }: GpuQuery): Finding {
  const check = `device ${id}`
  const description = memory === undefined ? `${name}, memory not reported` : `${name}, ${bytes(memory)}`
  const capability = computeCapabilities?.[uuid]
  if (capability === undefined || capability >= MIN_COMPUTE_CAPABILITY) return { check, standing: 'ok', message: description }
  return {
    check,
    standing: 'lacks',
    message: `${description}: CUDA 13 does not support compute capability ${capability.toFixed(1)}; it dropped Maxwell, Pascal and Volta`,
    mend: `for ONNX models, use a GPU of compute capability ${MIN_COMPUTE_CAPABILITY} (Turing) or newer, or train on the CPU with --cpus N`
  }
}

function checkDiscovery({ devices, problem }: GpuQuery): Finding[] {
  const check = 'device gpu'
  if (devices.length > 0) return problem === undefined ? [] : [{ check, standing: 'lacks', message: problem }]
  const message = `no NVIDIA GPU: ${problem ?? 'nvidia-smi is not installed'}; trainers run on CPUs`
  const mend = `if this machine has one, install NVIDIA's driver ${MIN_DRIVER} or newer; in Docker, add --gpus all`
  return [{ check, standing: 'lacks', message, mend }]
}

function checkDriver({ driver }: GpuQuery): Finding[] {
  if (driver === undefined) return []
  const check = 'gpu driver'
  if (Number.parseInt(driver, 10) >= MIN_DRIVER) return [{ check, standing: 'ok', message: `NVIDIA ${driver}` }]
  const message = `NVIDIA ${driver} is too old for CUDA 13, which needs driver ${MIN_DRIVER} or newer`
  return [{ check, standing: 'lacks', message, mend: `for ONNX models, install NVIDIA's driver ${MIN_DRIVER} or newer` }]
}

async function checkProvider(machine: Machine, name: string, { devices }: GpuQuery): Promise<Finding> {
  const check = `provider ${name}`
  const why = await machine.tryProvider(name)
  if (why === undefined) {
    const processor = name === 'cpu' ? `: ${cpus()[0]?.model.trim() ?? 'an unnamed processor'}` : ''
    return { check, standing: 'ok', message: `ONNX models run on it${processor}` }
  }
  if (name === 'cuda' && (machine.arch ?? process.arch) === 'arm64') {
    const message = 'onnxruntime-node has no CUDA provider for arm64, which includes Jetson and Grace machines'
    return { check, standing: 'lacks', message, mend: 'train ONNX models on the CPU with --cpus N, or use an x64 machine' }
  }
  if (name === 'cpu') return { check, standing: 'broken', message: `ONNX models do not run on it: ${why}`, mend: fixes[name] }
  const message = 'ONNX models do not run on it, and PyTorch does not need it'
  if (name === 'cuda' && devices.length === 0) return { check, standing: 'lacks', message, mend: 'it needs an NVIDIA GPU' }
  return { check, standing: 'lacks', message: `${message}: ${why}`, mend: fixes[name] }
}
