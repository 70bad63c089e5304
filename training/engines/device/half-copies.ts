import type { NativeTensor } from '../../../native/index.ts'
import { codecNamed } from '../../compression/codecs.ts'
import { type Device, type Formula, vector } from './device.ts'

const [FLOAT32, FLOAT16] = [1, 10]
/** The largest magnitude of a tensor is scaled to this value, so that a sum over many samples does not overflow float16. */
const LARGEST = 2 ** 15
/** The smallest unit, which keeps a tensor of zeros from being divided by 0. */
const MIN_UNIT = 2 ** -120

const narrow: Formula = (apply, { x }) => {
  const least = apply('Div', [apply('ReduceMax', [apply('Abs', [x])], { keepdims: 0 }), LARGEST])
  const unit = apply('Add', [least, MIN_UNIT])
  return { halves: apply('Cast', [apply('Div', [x, unit])], { to: FLOAT16 }), unit }
}

const widen: Formula = (apply, { halves, unit }) => ({ x: apply('Mul', [apply('Cast', [halves], { to: FLOAT32 }), unit]) })

/**
 * Copies float32 tensors to and from a device as payloads of the fp16 codec: one float32 unit and a float16 multiple of it per value. That
 * is also more precise than the bf16 codec, whose type WebGPU lacks.
 */
export class HalfCopies {
  readonly #device: Device
  readonly #codec = codecNamed('fp16')
  readonly #payload: Float32Array

  private constructor(device: Device, maxSize: number) {
    this.#device = device
    this.#payload = new Float32Array(this.#codec.words(maxSize))
  }

  /** Returns undefined, with a warning, if the device has no 16-bit floats. @param maxSize - the floats in the largest tensor */
  static create(device: Device, maxSize: number): HalfCopies | undefined {
    const copies = new HalfCopies(device, maxSize)
    try {
      copies.download(vector(new Float32Array(1)), new Float32Array(1))
    } catch (error) {
      device.warn('the GPU cannot convert to float16, so gradients are copied in 32 bits', error)
      return undefined
    }
    device.pin(copies.#payload)
    return copies
  }

  download(tensor: NativeTensor, into: Float32Array): void {
    const unit = { type: 'float32', dims: [], data: this.#payload.subarray(0, 1) }
    this.#device.compute(narrow, { x: tensor }, { halves: this.#halves(into.length), unit })
    // The unit is not finite only if a value is not, which must stay visible.
    if (!this.#codec.decode(this.#payload, into.fill(0))) into.fill(Number.NaN)
  }

  upload(values: Float32Array): NativeTensor {
    this.#codec.encode(values, this.#payload, { seed: 0 })
    return this.#device.compute(widen, { halves: this.#halves(values.length), unit: this.#payload[0] })['x']
  }

  #halves(length: number): NativeTensor {
    return { type: 'float16', dims: [length], data: new Uint16Array(this.#payload.buffer, 4, length) }
  }
}
