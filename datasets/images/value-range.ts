import { MalformedError } from '../../common/index.ts'
import type { Pixels } from '../../native/index.ts'
import type { DecodedImage } from './pixels.ts'

/** The values that stand for black and white in images with more than 8 bits per value. */
export type ValueRange = [black: number, white: number]

/** Infers the value range from a sample of images. Cameras and scanners often store 10, 12 or 14 bits in a 16-bit file. */
export class RangeFinder {
  #min = Number.POSITIVE_INFINITY
  #max = Number.NEGATIVE_INFINITY
  #floats = false

  add({ data, wide }: DecodedImage): void {
    if (wide === undefined) return
    this.#floats ||= wide === 'float'
    for (const value of data) {
      if (!Number.isFinite(value)) continue
      if (value < this.#min) this.#min = value
      if (value > this.#max) this.#max = value
    }
  }

  /** The range, or undefined if all images had 8 bits per value. */
  get range(): ValueRange | undefined {
    const [min, max] = [this.#min, this.#max]
    if (min > max) return undefined
    const floatWhites = max > 32 ? [255] : [1]
    const white = min < 0 ? undefined : (this.#floats ? floatWhites : [255, 1023, 4095, 16383, 65535]).find(limit => max <= limit)
    return white === undefined ? [min, max > min ? max : min + 1] : [0, white]
  }
}

/**
 * Maps wide values to floats on the scale of bytes, so that no precision is lost. Values outside the range are not clipped.
 *
 * @param range - the default is 0 to 65535 for integers, and 0 to 1 for floats
 * @throws MalformedError if a value is not finite
 */
export function toByteScale(image: DecodedImage, range: ValueRange | undefined): Pixels {
  const { wide, height, width, channels } = image
  if (wide === undefined) return image
  const [black, white] = range ?? [0, wide === 'float' ? 1 : 65535]
  const data = new Float32Array(image.data.length)
  for (let i = 0; i < data.length; i++) {
    if (!Number.isFinite(image.data[i])) throw new MalformedError(`has a pixel with the value ${image.data[i]}`)
    data[i] = ((image.data[i]! - black) * 255) / (white - black)
  }
  return { data, height, width, channels }
}
