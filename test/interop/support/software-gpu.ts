// Finds a software Vulkan driver, on which ONNX Runtime's WebGPU provider runs without a GPU:
//
//   const gpu = findSoftwareGpu()
//   t.test('a model trains on WebGPU', { skip: gpu.skip }, async t => { spawn(command, args, { env: { ...process.env, ...gpu.env } }) })
//
// GRADMESH_VULKAN names a prefix with conda-forge's mesa-lavapipe and libvulkan-loader. The dynamic linker reads LD_LIBRARY_PATH only when
// a process starts, so the provider works only in child processes that get `env`.
import { randomUUID } from 'node:crypto'
import { existsSync, mkdirSync, readdirSync, writeFileSync } from 'node:fs'
import { delimiter, join } from 'node:path'

export interface SoftwareGpu {
  /** The environment variables that select the driver. */
  env: Record<string, string>
  /** The value for tap's `skip` option: false if the driver was found, and otherwise the reason. */
  skip: string | false
}

/** @throws Error if GRADMESH_VULKAN is set but has no driver, so that a broken installation cannot pass in CI */
export function findSoftwareGpu(): SoftwareGpu {
  const prefix = process.env['GRADMESH_VULKAN']
  if (!prefix) return { env: {}, skip: "set GRADMESH_VULKAN to a prefix with conda-forge's mesa-lavapipe and libvulkan-loader" }
  const folder = join(prefix, 'share/vulkan/icd.d')
  const driver = existsSync(folder) ? readdirSync(folder).find(name => name.startsWith('lvp_icd')) : undefined
  if (driver === undefined) throw new Error(`GRADMESH_VULKAN=${prefix} has no lavapipe driver in ${folder}`)
  const libraries = [join(prefix, 'lib'), process.env['LD_LIBRARY_PATH']].filter(Boolean).join(delimiter)
  return { env: { LD_LIBRARY_PATH: libraries, VK_ICD_FILENAMES: join(folder, driver) }, skip: false }
}

/**
 * Writes a stand-in for nvidia-smi into a new folder, because a node offers only the GPUs that nvidia-smi lists. Each call invents another
 * GPU, so that several nodes can use the software driver at once.
 *
 * @returns the environment variable that makes a node find it
 */
export function standInGpu(folder: string): { PATH: string } {
  mkdirSync(folder, { recursive: true })
  const script = `#!/bin/sh\ncase "$1" in *memory.total) echo '0, GPU-${randomUUID()}, Software GPU, 8192';; esac\n`
  writeFileSync(join(folder, 'nvidia-smi'), script, { mode: 0o755 })
  return { PATH: [folder, process.env['PATH']].join(delimiter) }
}
