import type { NativeTensor } from '../../../native/index.ts'
import type { Device } from './device.ts'

/** A part of an arena, in floats. */
export interface Place {
  offset: number
  size: number
}

/**
 * The copy of a flat arena on a device. It holds one vector per tensor, because WebGPU has no views into a buffer. A tensor that is not on
 * the device is uploaded from the host when it is first needed.
 */
export class DeviceArena {
  readonly host: Float32Array
  readonly #device: Device
  readonly #tensors = new Map<number, NativeTensor>()
  /** Small parts that are changed on the host, such as the update count. They reach `host` with the rest, in {@link download}. */
  readonly #counters = new Map<number, Float32Array>()
  #isBlank: boolean

  /** @param isBlank - whether `host` holds only zeros until {@link clear} is called. It is then not read, which would allocate its pages. */
  constructor(device: Device, host: Float32Array, isBlank = false) {
    this.#device = device
    this.#isBlank = isBlank
    this.host = host
  }

  hostView({ offset, size }: Place): Float32Array {
    return this.host.subarray(offset, offset + size)
  }

  get(place: Place): NativeTensor {
    const tensor = this.#tensors.get(place.offset)
    return tensor ?? this.set(place, this.#device.upload(this.#isBlank ? new Float32Array(place.size) : this.hostView(place)))
  }

  /** Replaces a tensor with one that the device has allocated. The arena owns it from then on. */
  set({ offset }: Place, tensor: NativeTensor): NativeTensor {
    const old = this.#tensors.get(offset)
    if (old !== undefined) this.#device.release(old)
    this.#tensors.set(offset, tensor)
    return tensor
  }

  counter(place: Place): Float32Array {
    if (!this.#counters.has(place.offset)) this.#counters.set(place.offset, this.hostView(place).slice())
    return this.#counters.get(place.offset)!
  }

  download(): void {
    for (const [offset, tensor] of this.#tensors) this.#device.download(tensor, this.hostView({ offset, size: tensor.dims[0]! }))
    for (const [offset, values] of this.#counters) this.host.set(values, offset)
  }

  /** Forgets the values on the device, so that those of the host count again. */
  clear(): void {
    for (const tensor of this.#tensors.values()) this.#device.release(tensor)
    this.#tensors.clear()
    this.#counters.clear()
    this.#isBlank = false
  }

  whole(): DeviceRange {
    return new DeviceRange(this, 0, this.host.length)
  }
}

/** Whole tensors of a {@link DeviceArena}. An optimizer uses it in place of a Float32Array. */
export class DeviceRange {
  readonly arena: DeviceArena
  readonly offset: number
  readonly length: number

  constructor(arena: DeviceArena, offset: number, length: number) {
    this.arena = arena
    this.offset = offset
    this.length = length
  }

  subarray(start: number, end: number): DeviceRange {
    return new DeviceRange(this.arena, this.offset + start, end - start)
  }
}
