import { existsSync, readdirSync } from 'node:fs'
import { createRequire } from 'node:module'
import { join } from 'node:path'
import { InvalidParametersError } from '../common/index.ts'
import { artifactOf, prebuiltPathOf, root } from './artifact.mjs'
import type { Kernels } from './kernels/kernels.ts'
import { referenceKernels } from './kernels/reference.ts'

/** An implementation of the kernels: TypeScript, portable C++, or C++ for one instruction set. */
export type Level = 'typescript' | 'portable' | 'avx2' | 'avx512' | 'neon'

/** The result of loading one part of the addon. */
export interface Part<T> {
  module?: T
  /** Why the part is unavailable, as a message for the user. */
  problem?: string
}

/** The exports of the addon's core part, which needs only a compiler. Its optional classes are typed by the modules that wrap them. */
interface Core extends Partial<Record<CoreClass, unknown>> {
  createArena(bytes: number, id: string, huge: boolean, lazy?: boolean): MappedArena
  openArena(path: string, bytes: number, id: string): MappedArena
  closeArena(handle: object, buffer: ArrayBuffer): void
  /** Returns the number of arenas that this process still has mapped. */
  liveMappings(): number
  /** Sets a variable in the real environment of the process unless it has a non-empty value, and returns the value in effect. */
  setEnvironmentDefault(name: string, value: string): string
  /** Resolves to an error number, or 0. */
  flushRange(descriptor: number, offset: number, bytes: number): Promise<number>
  /** The implementations that this processor can run, fastest first. */
  kernels: Partial<Record<Level, Kernels>>
}

/** The names that native/src/core gives to the classes that exist only on some systems. */
type CoreClass = 'Bridge' | 'Session' | 'Cipher' | 'ShmAllreduce' | 'TcpAllreduce'

export interface MappedArena {
  buffer: ArrayBuffer
  handle: object
  descriptor: number
  bytes: number
  page: number
}

/** The user's choice: `off`, `on` or the name of a level. */
const wanted = process.env['GRADMESH_NATIVE'] ?? ''

/** Loads a part of the addon, once per thread. If that fails, `problem` says why. */
export function loadPart<T>(part: string): Part<T> {
  if (wanted === 'off') return { problem: 'GRADMESH_NATIVE=off' }
  try {
    const path = artifactOf(part)
    if (!existsSync(path)) return { problem: `it is not built; build it: node ${join(root, 'native', 'build.mjs')}` }
    return { module: createRequire(import.meta.url)(path) as T }
  } catch (error) {
    return { problem: (error as Error).message.split('\n')[0]! }
  }
}

/** Returns the paths of the parts that have been built from the current sources. Prebuilt ones are preferred, as they run on more systems. */
export function builtParts(): string[] {
  const parts = readdirSync(join(root, 'native', 'src'), { withFileTypes: true }).filter(entry => entry.isDirectory())
  return parts.flatMap(({ name }) => [prebuiltPathOf(name), artifactOf(name)].find(existsSync) ?? [])
}

const core = loadPart<Core>('core')

/** @throws InvalidParametersError if GRADMESH_NATIVE names a level that this machine does not have */
function choose(): { level: Level; kernels: Kernels } {
  const levels = core.module?.kernels ?? {}
  const there = [...(Object.keys(levels) as Level[]), 'typescript']
  if (wanted !== '' && wanted !== 'off' && wanted !== 'on' && !there.includes(wanted)) {
    throw new InvalidParametersError(`GRADMESH_NATIVE=${wanted.slice(0, 40)}: this machine has off, ${there.join(', ')}`)
  }
  const level = (wanted in levels || wanted === 'typescript' ? wanted : there[0]) as Level
  return { level, kernels: levels[level] ?? referenceKernels }
}

const chosen = choose()

/** The kernels that this process uses. */
export const active: Kernels = chosen.kernels

/** The addon's core part, or undefined if it is not built or is turned off. */
export const coreModule: Core | undefined = core.module

/** Returns one of the core part's optional classes, or undefined if this system does not have it. The caller supplies its type. */
export function coreClass<T>(name: CoreClass): T | undefined {
  return coreModule?.[name] as T | undefined
}

/** Describes which native features this process uses. */
export interface NativeReport {
  level: Level
  /** Whether memory can be shared with other threads and processes. */
  arenas: boolean
  /** Why the addon is not used, as a message for the user. */
  problem?: string
}

/** Reports which kernels this process uses and, if the addon is not used, why. */
export function nativeReport(): NativeReport {
  return { level: chosen.level, arenas: core.module !== undefined, ...(core.problem === undefined ? {} : { problem: core.problem }) }
}

/** Returns every level that this machine can run, fastest first, for tests and benchmarks. These kernels do not check their arguments. */
export function kernelLevels(): [Level, Kernels][] {
  return [...(Object.entries(core.module?.kernels ?? {}) as [Level, Kernels][]), ['typescript', referenceKernels]]
}
