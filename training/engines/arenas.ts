import { open } from 'node:fs/promises'
import { InvalidParametersError, MAX_PARAMETERS } from '../../common/index.ts'
import { arenaOf, arenasAvailable, checksum, createArena, openArena, type SharedArena } from '../../native/index.ts'
import { TURN_FLOATS } from '../exchange/slices.ts'
import type { Engine, EngineArenas, TensorLayout } from './engine.ts'
import { nextTurn } from './sliced-work.ts'

/**
 * The number of step statistics that are appended to the gradients and reduced with them: the loss sum, the loss denominator, the number of
 * correct predictions and the number of samples. The last differs from the denominator when some samples have no label. Counts are exact up
 * to 2^24 samples per step.
 */
export const TAIL = 4

/**
 * The flat float32 buffers of one trainer, in memory that its two threads share.
 *
 * `parameters` and `gradients` hold each tensor at its offset in the layout. The model's running statistics follow the parameters. At the
 * same offsets, `gradients` holds the step's change to those statistics, multiplied by the loss denominator, followed by {@link TAIL}. One
 * reduction therefore covers everything, and a strategy that averages parameters also averages the statistics.
 */
export interface TrainerArenas extends EngineArenas {
  /** The state that the strategy keeps between steps. */
  state: Float32Array
  /** The strategy's send buffer. */
  outgoing: Float32Array
  /** The strategy's receive buffer. */
  landing: Float32Array
}

/** The arenas that make up the state of a run at one step. */
export type StateArenas = Pick<TrainerArenas, 'parameters' | 'optimizer' | 'state'>

/** Allocates the buffers that a strategy needs. One whose size does not change keeps its contents, and a large one is lazy. */
export function resizeArenas(arenas: TrainerArenas, sizes: { outgoing: number; landing: number; state: number }): void {
  for (const name of ['outgoing', 'landing', 'state'] as const) {
    if (arenas[name].length !== sizes[name]) arenas[name] = floats(sizes[name], sizes[name] > TURN_FLOATS)
  }
}

/** Frees the large send and receive buffers of a strategy that has been frozen for good. */
export async function freeBuffers(arenas: TrainerArenas): Promise<void> {
  for (const name of ['outgoing', 'landing'] as const) {
    const arena = arenaOf(arenas[name].buffer)
    if (arena === undefined || arenas[name].length <= TURN_FLOATS || process.platform !== 'linux') continue
    arenas[name] = floats(0)
    // The kernel frees the pages with the last descriptor, and this one is closed on another thread.
    const last = await open(`/proc/self/fd/${arena.share().descriptor}`)
    arena.close()
    await last.close()
  }
}

/** Sets the strategy's state to zeros, in a time that does not depend on its size. */
export function clearState(arenas: Pick<TrainerArenas, 'state'>): void {
  if (arenas.state.length > TURN_FLOATS) arenas.state = floats(arenas.state.length, true)
  else arenas.state.fill(0)
}

const holders = new WeakMap<ArrayBufferLike, Set<object>>()

/**
 * Keeps the values of a script's `optimizer` arena without a copy, until the returned function is called. With local steps or an
 * asynchronous strategy, an unsplit script calls {@link resizeOptimizer} before each write, and gets another arena meanwhile.
 */
export function holdOptimizer({ buffer }: Float32Array): () => void {
  const all = holders.get(buffer) ?? new Set()
  const release = () => void all.delete(release)
  holders.set(buffer, all.add(release))
  return release
}

/**
 * Gives the `optimizer` arena another length, for a script whose state has changed its size. Its contents are undefined afterwards.
 *
 * @param moving - the floats that are freed elsewhere as they move into it
 */
export function resizeOptimizer(arenas: Pick<EngineArenas, 'optimizer'>, length: number, moving = 0): void {
  const isHeld = length > 0 && (holders.get(arenas.optimizer.buffer)?.size ?? 0) > 0
  if (length === arenas.optimizer.length && !isHeld) return
  const arena = isHeld ? undefined : arenaOf(arenas.optimizer.buffer)
  if (arena !== undefined && arena.bytes >= 4 * length) arenas.optimizer = arena.floats(0, length)
  else {
    // The spare room takes no memory until a state grows into it.
    const spare = Math.ceil(length / 8)
    arenas.optimizer = createArena(4 * (length + spare), { lazy: true, freed: 4 * (moving + spare) }).floats(0, length)
  }
}

export type PlacedTensor = TensorLayout['parameters'][number]
export type Layouts = Pick<Engine, 'layout' | 'statistics'>

/** Lists the parameters and running statistics with their offsets in the `parameters` arena. */
export function tensorsOf({ layout, statistics }: Layouts): PlacedTensor[] {
  return [...layout.parameters, ...statistics.parameters.map(p => ({ ...p, offset: layout.total + p.offset }))]
}

/** Returns the number of floats at the end of the running statistics that `tracksUsage` describes. */
export function usageSize({ layout, gradients }: Pick<Engine, 'layout' | 'gradients'>): number {
  return gradients.tracksUsage ? layout.parameters.length : 0
}

/** Writes the initial parameters and running statistics into an array with the layout of the `parameters` arena. */
export function initializeParameters(engine: Engine, seed: number | string, into: Float32Array): void {
  engine.initialize('layout', seed, into.subarray(0, engine.layout.total))
  engine.initialize('statistics', seed, into.subarray(engine.layout.total))
}

/** Starts an engine that belongs to no run, with new arenas that hold its initial parameters. */
export async function startFromSeed(engine: Engine, seed: number): Promise<TrainerArenas> {
  const { layout, statistics, update } = engine
  const arenas = createArenas({ parameters: layout.total, statistics: statistics.total, optimizer: update.optimizer?.stateFloats ?? 0 })
  initializeParameters(engine, seed, arenas.parameters)
  await engine.start(arenas)
  return arenas
}

/** @param lazy - the arenas that may never be used, because a device keeps their contents. Their pages are allocated on first use. */
export function createArenas(
  sizes: { parameters: number; statistics: number; optimizer: number },
  lazy: Partial<Record<keyof EngineArenas, boolean>> = {}
): TrainerArenas {
  if (sizes.parameters > MAX_PARAMETERS) {
    throw new InvalidParametersError(`the model has ${sizes.parameters} parameters, which exceeds the limit of ${MAX_PARAMETERS}`)
  }
  return {
    parameters: floats(sizes.parameters + sizes.statistics, lazy.parameters),
    gradients: floats(sizes.parameters + sizes.statistics + TAIL, lazy.gradients),
    optimizer: floats(sizes.optimizer, lazy.optimizer),
    state: floats(0),
    outgoing: floats(0),
    landing: floats(0)
  }
}

/**
 * Allocates zeroed floats that another thread can share. It prefers a native arena, because ONNX Runtime can create tensors over an arena
 * but not over a SharedArrayBuffer. The memory is freed by the garbage collector, because a transfer may still be reading it.
 */
function floats(length: number, lazy = false): Float32Array {
  if (length === 0 || !arenasAvailable) return sharedFloats(length)
  return createArena(length * 4, { lazy }).floats(0, length)
}

/** Allocates zeroed floats in a SharedArrayBuffer, which can be passed to another thread without copying. */
export function sharedFloats(length: number): Float32Array<SharedArrayBuffer> {
  return new Float32Array(new SharedArrayBuffer(length * 4))
}

export function sharedCopy(values: Float32Array): Float32Array<SharedArrayBuffer> {
  const copy = sharedFloats(values.length)
  copy.set(values)
  return copy
}

/** A reference to one of the {@link TrainerArenas} that can be posted to another thread. */
export type FloatsForThread = { arena: SharedArena; length: number } | { shared: Float32Array<SharedArrayBuffer> }

/** @throws InvalidParametersError if the memory cannot be shared */
export function forThread(view: Float32Array): FloatsForThread {
  const arena = arenaOf(view.buffer)
  if (arena !== undefined && view.byteOffset === 0) return { arena: arena.share(), length: view.length }
  if (view.buffer instanceof SharedArrayBuffer) return { shared: view as Float32Array<SharedArrayBuffer> }
  throw new InvalidParametersError('the engine needs a whole arena or a view of a SharedArrayBuffer')
}

/** Opens the same memory in this thread. */
export function fromThread(floats: FloatsForThread): Float32Array {
  return 'shared' in floats ? floats.shared : openArena(floats.arena).floats(0, floats.length)
}

export function bytesOf(view: Float32Array): Uint8Array {
  return new Uint8Array(view.buffer, view.byteOffset, view.byteLength)
}

/** Hashing one chunk takes about 10 ms without the native addon. */
const HASH_CHUNK_BYTES = 8 * 1024 * 1024

/** Returns the CRC-32C of the floats' bits, to compare replicas. It yields to the event loop, because many gigabytes take seconds. */
export async function stateHash(...views: Float32Array[]): Promise<string> {
  let crc = 0
  for (const bytes of views.map(bytesOf)) {
    for (let at = 0; at < bytes.length; at += HASH_CHUNK_BYTES) {
      if (at > 0) await nextTurn()
      crc = checksum(bytes.subarray(at, at + HASH_CHUNK_BYTES), crc)
    }
  }
  return crc.toString(16).padStart(8, '0')
}
