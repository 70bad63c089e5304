import { existsSync, readFileSync, renameSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { AbortedError, DeadlineError, invariant } from '../../../common/index.ts'
import { type DeviceMemory, type DevicePiece, loadNccl, NcclCommunicator } from '../../../native/index.ts'
import { deviceSlice } from '../../collectives/two-level-core.ts'
import type { Contribution, DeviceExchange, DeviceGroupInit } from '../device-exchange.ts'
import type { DeviceArena, Place } from './arena.ts'
import type { Device } from './device.ts'

const ID_FILE = 'nccl-id'
const ID_POLL_MS = 5

/** What the exchange uses of its runner. */
export interface ExchangedGradients {
  device: Device
  gradients: DeviceArena
  /** The tensors that are summed. None is empty. */
  places: Place[]
  /** The floats of the `parameters` arena. */
  length: number
  /** Runs a task after the runner's earlier ones, and before its later ones. */
  inTurn<Result>(task: () => Result | Promise<Result>): Promise<Result>
  /** Whether the runner has pinned the whole `gradients` arena on the host. */
  isPinned(): boolean
}

interface Group {
  communicator: NcclCommunicator
  rank: number
  size: number
  /** Whether this member's slice has been copied before. */
  hasCopied?: boolean
}

/** A part of a tensor that lies in the slice of the rank `root`, and at `index` in the arena. */
type SlicePiece = DevicePiece & { root: number; index: number }

/**
 * Sums the gradients of a group's trainers through NCCL. Each tensor is summed where it lies, so the exchange needs no copy of the
 * gradients. NCCL combines the collectives of all tensors.
 */
export class NcclExchange implements DeviceExchange {
  readonly #runner: ExchangedGradients
  #group: Group | undefined
  /** Ends the calls of the latest group, including those that still wait for their turn. */
  #closing = new AbortController()

  constructor(runner: ExchangedGradients) {
    this.#runner = runner
  }

  probe(): Promise<string> {
    return this.#runner.inTurn(() => {
      loadNccl()
      return 'nccl'
    })
  }

  invite(): Promise<string> {
    return this.#runner.inTurn(() => Buffer.from(NcclCommunicator.createId()).toString('hex'))
  }

  open({ folder, invitation, rank, size, known, timeoutMs }: DeviceGroupInit): Promise<number[]> {
    const closing = new AbortController()
    const { signal } = closing
    this.#closing = closing
    return this.#runner.inTurn(async () => {
      const late = () => closing.abort(new DeadlineError(`NCCL did not connect ${size} GPUs within ${timeoutMs / 1000} s`))
      const timer = setTimeout(late, timeoutMs)
      try {
        const id = invitation === undefined ? await shareId(folder, rank, signal) : Uint8Array.from(Buffer.from(invitation, 'hex'))
        const communicator = await NcclCommunicator.join(id, rank, size, { signal })
        this.#group = { communicator, rank, size }
        return await this.#sum(communicator, known)
      } finally {
        clearTimeout(timer)
      }
    })
  }

  allreduce(contribution: Contribution): Promise<void> {
    return this.#inGroup(async ({ communicator }) => await communicator.allreduce(this.#contributed(communicator, contribution)))
  }

  reduceScatter(contribution: Contribution): Promise<void> {
    return this.#inGroup(async group => {
      this.#contributed(group.communicator, contribution)
      const pieces = this.#slicePieces(group.size)
      await group.communicator.reduce(pieces)
      this.#copySlice('download', group, pieces)
    })
  }

  allGather(): Promise<void> {
    return this.#inGroup(async group => {
      const pieces = this.#slicePieces(group.size)
      this.#copySlice('upload', group, pieces)
      await group.communicator.broadcast(pieces)
    })
  }

  abort(): void {
    this.#closing.abort(new AbortedError('the NCCL group was closed'))
  }

  close(): Promise<void> {
    this.abort()
    return this.#runner.inTurn(() => {
      this.#group?.communicator.close()
      this.#group = undefined
    })
  }

  /** Call this before pinning the whole arena, because CUDA refuses ranges that overlap. */
  unpinSlice(): void {
    this.#group?.communicator.unpin()
  }

  #inGroup(task: (group: Group) => Promise<void>): Promise<void> {
    const { signal } = this.#closing
    return this.#runner.inTurn(async () => {
      signal.throwIfAborted()
      invariant(this.#group !== undefined, 'a group is opened before its collectives')
      await task(this.#group)
    })
  }

  async #sum(communicator: NcclCommunicator, known: number[]): Promise<number[]> {
    const { device } = this.#runner
    const values = Float32Array.from(known)
    const tensor = device.allocate([values.length])
    const pieces = [{ memory: tensor.data as DeviceMemory, offset: 0, count: values.length, index: 0 }]
    communicator.copy('upload', pieces, values)
    await communicator.allreduce(pieces)
    communicator.copy('download', pieces, values)
    // After a failure the tensor is not reused, because a kernel may still write to it.
    device.release(tensor)
    return [...values]
  }

  /** Returns the tensors to sum, which are zeros if this member had no samples. */
  #contributed(communicator: NcclCommunicator, { empty }: Contribution): DevicePiece[] {
    const { device, gradients, places } = this.#runner
    if (empty) {
      gradients.clear()
      for (const place of places) gradients.set(place, device.allocate([place.size]))
    }
    const tensors = places.map(place => ({ memory: this.#memoryOf(place), offset: 0, count: place.size }))
    if (empty) communicator.zero(tensors)
    return tensors
  }

  /** Cuts the tensors at the bounds of the members' slices. */
  #slicePieces(size: number): SlicePiece[] {
    const pieces: SlicePiece[] = []
    for (let root = 0; root < size; root++) {
      const [start, end] = deviceSlice(root, size, this.#runner.length)
      for (const place of this.#runner.places) {
        const index = Math.max(start, place.offset)
        const count = Math.min(end, place.offset + place.size) - index
        if (count > 0) pieces.push({ memory: this.#memoryOf(place), offset: index - place.offset, count, root, index })
      }
    }
    return pieces
  }

  #copySlice(direction: 'upload' | 'download', group: Group, pieces: SlicePiece[]): void {
    const { communicator, rank } = group
    const { device, gradients } = this.#runner
    const own = pieces.filter(({ root }) => root === rank)
    if (!group.hasCopied && !this.#runner.isPinned()) this.#pinSlice(group)
    group.hasCopied = true
    communicator.copy(direction, own, gradients.host)
    for (const { count } of own) device.copied[direction === 'upload' ? 'toDevice' : 'fromDevice'] += 4 * count
  }

  /** Pinning allocates memory, and the rest of the arena is never used. */
  #pinSlice({ communicator, rank, size }: Group): void {
    const { device, gradients, length } = this.#runner
    try {
      communicator.pin(gradients.host.subarray(...deviceSlice(rank, size, length)))
    } catch (error) {
      device.warn('host memory could not be pinned, so copies to and from the GPU are slower', error)
    }
  }

  #memoryOf(place: Place): DeviceMemory {
    return this.#runner.gradients.get(place).data as DeviceMemory
  }
}

/** Rank 0 creates the communicator's id and writes it to the group's folder, where the others wait for it. */
async function shareId(folder: string, rank: number, signal: AbortSignal): Promise<Uint8Array> {
  const path = join(folder, ID_FILE)
  signal.throwIfAborted()
  if (rank === 0) {
    writeFileSync(`${path}.part`, NcclCommunicator.createId(), { mode: 0o600 })
    renameSync(`${path}.part`, path)
  }
  while (!existsSync(path)) {
    await sleep(ID_POLL_MS)
    signal.throwIfAborted()
  }
  return readFileSync(path)
}
