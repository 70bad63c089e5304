import { type Rng, shuffle } from '../../common/index.ts'
import type { Pixels } from '../../native/index.ts'
import { greyOf } from '../images/pixels.ts'
import type { Jitter } from './types.ts'

/** Changes the brightness, contrast, saturation and hue by random amounts and in a random order, as torchvision's `ColorJitter` does. */
export function jitterColours(image: Pixels, jitter: Jitter, rng: Rng): Pixels {
  const result = { ...image, data: new Float32Array(image.data) }
  for (const property of shuffle(['brightness', 'contrast', 'saturation', 'hue'] as (keyof Jitter)[], rng)) {
    const most = jitter[property]
    if (most === 0) continue
    const [low, high] = property === 'hue' ? [-most, most] : [Math.max(0, 1 - most), 1 + most]
    adjustColours(result, property, low + (high - low) * rng.float())
  }
  return result
}

/**
 * Adjusts one property of an image in place. Saturation and hue apply only to images with three channels.
 *
 * @param amount - a fraction of the colour circle for the hue, and a factor for the others
 */
export function adjustColours({ data, channels }: Pixels & { data: Float32Array }, property: keyof Jitter, amount: number): void {
  if (property === 'brightness') blend(data, 0, data.length, 0, amount)
  else if (property === 'contrast') {
    let sum = 0
    for (let at = 0; at < data.length; at += channels) sum += channels === 3 ? greyOf(data, at) : data[at]!
    blend(data, 0, data.length, (sum * channels) / data.length, amount)
  } else if (channels === 3) {
    for (let at = 0; at < data.length; at += 3) {
      if (property === 'hue') turnHue(data, at, amount)
      else blend(data, at, at + 3, greyOf(data, at), amount)
    }
  }
}

/** Multiplies the distance of each value from `anchor` by `factor`. */
function blend(data: Float32Array, start: number, end: number, anchor: number, factor: number): void {
  for (let i = start; i < end; i++) data[i] = Math.min(255, Math.max(0, anchor + (data[i]! - anchor) * factor))
}

function turnHue(data: Float32Array, at: number, turns: number): void {
  const red = data[at]!
  const green = data[at + 1]!
  const blue = data[at + 2]!
  const max = Math.max(red, green, blue)
  const chroma = max - Math.min(red, green, blue)
  if (chroma === 0) return
  // The hue is measured in sixths of the circle, with red at 0, green at 2 and blue at 4.
  let hue = 4 + (red - green) / chroma
  if (max === red) hue = (green - blue) / chroma
  else if (max === green) hue = 2 + (blue - red) / chroma
  for (let c = 0; c < 3; c++) {
    const difference = hue + 6 * turns - 2 * c
    const distance = Math.abs(difference - 6 * Math.floor(difference / 6 + 0.5))
    data[at + c] = max - chroma * Math.min(1, Math.max(0, distance - 1))
  }
}
