// Finds a software Vulkan driver, on which ONNX Runtime's WebGPU provider runs without a GPU:
//
//   const gpu = findSoftwareGpu()
//   t.test('a model trains on WebGPU', { skip: gpu.skip }, async t => { spawn(command, args, { env: { ...process.env, ...gpu.env } }) })
//
// GRADMESH_VULKAN names a prefix with conda-forge's mesa-lavapipe and libvulkan-loader. The dynamic linker reads LD_LIBRARY_PATH only when
// a process starts, so the provider works only in child processes that get `env`.
import { existsSync, readdirSync } from 'node:fs'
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
