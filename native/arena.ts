import { randomBytes } from 'node:crypto'
import { GradmeshError, InvalidParametersError, MAX_PARAMETERS, NotFoundError, TooLargeError } from '../common/index.ts'
import { coreModule, type MappedArena, nativeReport } from './addon.ts'
import { availableMemory, memoryLimit } from './resource-limits.ts'

/** The largest arena: six times the size of the largest model's parameters. */
const MAX_BYTES = MAX_PARAMETERS * 4 * 6

/**
 * Plain data with which an arena can be opened by any thread of this process and, on Linux, by any process of the same user on this host.
 * It is valid while process `pid` has the arena open.
 */
export interface SharedArena {
  id: string
  pid: number
  descriptor: number
  bytes: number
}

/**
 * One thread's mapping of memory that threads and processes share. The memory is page-aligned, starts zeroed, and has no name in any file
 * system. Each `createArena` and `openArena` maps it at a new address, because V8 does not allow two buffers at one address. The memory is
 * freed with its last mapping, even if processes are killed.
 */
export interface Arena {
  readonly id: string
  /** The requested size, rounded up to whole pages. */
  readonly bytes: number
  /** The page size in bytes, which is 2 MiB if the kernel had reserved huge pages available. */
  readonly page: number
  /** The mapped memory. ONNX Runtime accepts tensors in it as inputs and as preallocated outputs. It cannot be transferred. */
  readonly buffer: ArrayBuffer
  /** A Node-API external that holds a `GradmeshArena` (native/src/arena.h). Native code retains it while using it. */
  readonly handle: object
  /** Returns a view of `length` floats, starting at float `offset`. @throws InvalidParametersError if the range is outside the arena */
  floats(offset?: number, length?: number): Float32Array<ArrayBuffer>
  /** Returns what other threads and processes pass to {@link openArena}. @throws InvalidParametersError if the arena is closed */
  share(): SharedArena
  /** Detaches every view of this mapping. The memory stays as long as native code retains it or others have it open. */
  close(): void
}

/** Whether {@link createArena} works here. If not, memory is shared through SharedArrayBuffer and ONNX Runtime gets copies. */
export const arenasAvailable: boolean = coreModule !== undefined

/**
 * Allocates at least `bytes` of shared memory. It uses reserved huge pages if there are enough, and requests transparent ones otherwise.
 *
 * @param options.lazy - allocates each page only when it is first read, written or pinned, and uses no reserved huge pages
 * @param options.freed - the bytes that the caller frees elsewhere as it fills the arena
 * @throws InvalidParametersError if the size is invalid
 * @throws TooLargeError if there is not enough memory
 * @throws GradmeshError if the addon is unavailable
 */
export function createArena(bytes: number, { lazy = false, freed = 0 } = {}): Arena {
  if (!(Number.isSafeInteger(bytes) && bytes >= 1 && bytes <= MAX_BYTES)) {
    throw new InvalidParametersError(`an arena must have 1 to ${MAX_BYTES} bytes, not ${bytes}`)
  }
  // The kernel overcommits: it would grant the memory now and kill the process later.
  const available = availableMemory()
  if (bytes - freed > available) {
    throw new TooLargeError(
      `cannot allocate ${bytes} bytes of shared memory: ${available} of the ${memoryLimit()} bytes that this process may use are free; ` +
        'run fewer trainers on this machine, or give it more memory'
    )
  }
  const id = randomBytes(16).toString('hex')
  return mapArena(id, GradmeshError, core => core.createArena(bytes, id, true, lazy))
}

/**
 * Maps an existing arena.
 *
 * @param shared - the result of {@link Arena.share} in this or another process. It is validated.
 * @throws InvalidParametersError if `shared` is malformed
 * @throws NotFoundError if the arena is closed, or its process has exited or belongs to another user
 */
export function openArena(shared: SharedArena): Arena {
  const { id, pid, descriptor, bytes } = shared
  const natural = (x: unknown) => Number.isSafeInteger(x) && (x as number) >= 0
  if (
    !(typeof id === 'string' && /^[0-9a-f]{32}$/.test(id) && natural(pid) && natural(descriptor) && natural(bytes) && bytes <= MAX_BYTES)
  ) {
    throw new InvalidParametersError('openArena requires the result of share(): { id, pid, descriptor, bytes }')
  }
  if (process.platform !== 'linux' && pid !== process.pid) {
    throw new InvalidParametersError('arenas of other processes can be opened on Linux only')
  }
  const path = `/proc/${pid === process.pid ? 'self' : pid}/fd/${descriptor}`
  return mapArena(id, NotFoundError, core => core.openArena(path, bytes, id))
}

const known = new WeakMap<ArrayBufferLike, Arena>()

/** Returns this thread's open arena whose memory is `buffer`, if there is one. */
export function arenaOf(buffer: ArrayBufferLike): Arena | undefined {
  return known.get(buffer)
}

/** Returns the number of arenas that this process still has mapped, which is 0 without the addon. */
export function liveMappings(): number {
  return coreModule?.liveMappings() ?? 0
}

function mapArena(id: string, Refusal: typeof GradmeshError, map: (core: NonNullable<typeof coreModule>) => MappedArena): Arena {
  if (coreModule === undefined) throw new GradmeshError(`arenas require the native addon: ${nativeReport().problem}`)
  try {
    return wrap(id, map(coreModule))
  } catch (error) {
    throw new Refusal((error as Error).message)
  }
}

function wrap(id: string, { buffer, handle, descriptor, bytes, page }: MappedArena): Arena {
  let open = true
  const arena: Arena = {
    id,
    bytes,
    page,
    buffer,
    handle,
    floats(offset = 0, length = Math.floor(bytes / 4) - offset) {
      if (!open) throw new InvalidParametersError(`arena ${id} is closed`)
      const natural = (x: number) => Number.isSafeInteger(x) && x >= 0
      if (!(natural(offset) && natural(length) && (offset + length) * 4 <= bytes)) {
        throw new InvalidParametersError(`floats ${offset} to ${offset + length} are outside an arena of ${Math.floor(bytes / 4)} floats`)
      }
      return new Float32Array(buffer, offset * 4, length)
    },
    share() {
      if (!open) throw new InvalidParametersError(`arena ${id} is closed`)
      return { id, pid: process.pid, descriptor, bytes }
    },
    close() {
      if (!open) return
      open = false
      known.delete(buffer)
      coreModule!.closeArena(handle, buffer)
    }
  }
  known.set(buffer, arena)
  return arena
}
