import { setImmediate } from 'node:timers/promises'
import { GradmeshError } from '../common/index.ts'
import { loadPart } from './addon.ts'
import { setEnvironmentDefault } from './environment.ts'
import { type DeviceMemory, deviceAddress } from './session.ts'

/** `count` floats of device memory, from the float at `offset`. */
export interface DevicePiece {
  memory: DeviceMemory
  offset: number
  count: number
}

/** Each piece is three numbers: its address, its count, and its root or its index on the host. */
type Pieces = BigUint64Array

/** The exports of the addon's CUDA part. native/src/cuda/communicator.h documents them. */
interface Binding {
  ncclVersion(): number
  ncclUniqueId(): Uint8Array
  Communicator: new (id: Uint8Array, rank: number, size: number) => NativeCommunicator
}

interface NativeCommunicator extends Record<'allreduce' | 'reduce' | 'broadcast' | 'zero', (pieces: Pieces) => void> {
  upload(pieces: Pieces, host: Float32Array): void
  download(pieces: Pieces, host: Float32Array): void
  pin(host: Float32Array): void
  unpin(host: Float32Array): void
  wait(limitMs: number): boolean
  abort(): void
}

const SETTINGS = {
  // NCCL does not encrypt, so it must stay on this machine unless the node has a trusted network.
  NCCL_SOCKET_IFNAME: 'lo',
  NCCL_IB_DISABLE: '1',
  // This diagnostic service would listen on a fixed port.
  NCCL_RAS_ENABLE: '0',
  // NCCL otherwise connects each algorithm on its first use, which could fail in a step after the group has passed its test.
  NCCL_RUNTIME_CONNECT: '0'
}
/** The thread blocks for this long at a time, which ends a wait sooner than a callback would. In between, it handles its messages. */
const WAIT_SLICE_MS = 10
const ABORT_WAIT_MS = 1000

let binding: Binding | undefined

/** @throws GradmeshError that says what to install, if NCCL or the addon is missing */
export function loadNccl(): Binding {
  if (binding !== undefined) return binding
  const { module, problem } = loadPart<Binding>('cuda')
  if (module === undefined) throw new GradmeshError(`NCCL needs the native addon, which is not available: ${problem}`)
  for (const [name, value] of Object.entries(SETTINGS)) setEnvironmentDefault(name, value)
  try {
    module.ncclVersion()
  } catch (error) {
    const fix = 'install it, or add the folder of libnccl.so.2 to LD_LIBRARY_PATH'
    throw new GradmeshError(`NCCL could not be loaded (${(error as Error).message}); ${fix}`, { cause: error })
  }
  binding = module
  return binding
}

/**
 * One rank of an NCCL communicator on this process's GPU. Its collectives work in place on float32 values, and all ranks must call them
 * with the same counts and roots. Await each call before the next one. Waiting keeps the thread busy, so use it in a worker thread.
 */
export class NcclCommunicator {
  readonly #native: NativeCommunicator
  readonly #signal: AbortSignal
  #pinned: Float32Array | undefined

  private constructor(native: NativeCommunicator, signal: AbortSignal) {
    this.#native = native
    this.#signal = signal
  }

  /** Returns the id of a new communicator. The process that creates it must be one of its ranks. */
  static createId(): Uint8Array {
    return loadNccl().ncclUniqueId()
  }

  /**
   * Resolves when all ranks have joined.
   *
   * @param options.signal - makes this call and all later ones reject with its reason, and abort the communicator
   */
  static async join(id: Uint8Array, rank: number, size: number, options: { signal: AbortSignal }): Promise<NcclCommunicator> {
    const communicator = new NcclCommunicator(new (loadNccl().Communicator)(id, rank, size), options.signal)
    await communicator.#finished()
    return communicator
  }

  /** Replaces each piece with its sum over all ranks. */
  async allreduce(pieces: DevicePiece[]): Promise<void> {
    this.#native.allreduce(encode(pieces, () => 0))
    await this.#finished()
  }

  /** Replaces each piece with its sum on the rank `root`. */
  async reduce(pieces: (DevicePiece & { root: number })[]): Promise<void> {
    this.#native.reduce(encode(pieces, piece => piece.root))
    await this.#finished()
  }

  /** Copies each piece from the rank `root` to all others. */
  async broadcast(pieces: (DevicePiece & { root: number })[]): Promise<void> {
    this.#native.broadcast(encode(pieces, piece => piece.root))
    await this.#finished()
  }

  /** Copies each piece from or to the host's array, where it starts at `index`. */
  copy(direction: 'upload' | 'download', pieces: (DevicePiece & { index: number })[], host: Float32Array): void {
    const encoded = encode(pieces, piece => piece.index)
    this.#native[direction](encoded, host)
  }

  zero(pieces: DevicePiece[]): void {
    this.#native.zero(encode(pieces, () => 0))
  }

  /**
   * Pins an array until {@link unpin} or {@link close}, so that CUDA copies to and from it directly. One array can be pinned at a time.
   *
   * @throws Error if the driver refuses, as it does if a part of the array is already pinned
   */
  pin(host: Float32Array): void {
    this.unpin()
    if (host.length === 0) return
    this.#native.pin(host)
    this.#pinned = host
  }

  unpin(): void {
    const host = this.#pinned
    this.#pinned = undefined
    if (host !== undefined) this.#native.unpin(host)
  }

  /** Frees the communicator without the other ranks. If NCCL does not do so within a second, it continues in the background. */
  close(): void {
    this.#native.abort()
    this.#native.wait(ABORT_WAIT_MS)
    this.unpin()
  }

  async #finished(): Promise<void> {
    try {
      for (;;) {
        this.#signal.throwIfAborted()
        if (this.#native.wait(WAIT_SLICE_MS)) return
        await setImmediate()
      }
    } catch (error) {
      this.#native.abort()
      throw error
    }
  }
}

function encode<Piece extends DevicePiece>(pieces: Piece[], argumentOf: (piece: Piece) => number): Pieces {
  const fieldsOf = (piece: Piece): bigint[] => {
    const address = deviceAddress(piece.memory, 4 * piece.offset, 4 * piece.count)
    return [address, BigInt(piece.count), BigInt(argumentOf(piece))]
  }
  return BigUint64Array.from(pieces.flatMap(fieldsOf))
}
