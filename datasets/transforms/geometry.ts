import type { Rng } from '../../common/index.ts'
import { FILTER_UNIT, type Filter, type Pixels, resample } from '../../native/index.ts'
import type { Geometry, Size } from './types.ts'

/** The range of aspect ratios of a random resized crop, and the number of attempts to place one, as in torchvision. */
const [MIN_ASPECT, MAX_ASPECT] = [3 / 4, 4 / 3]
const CROP_ATTEMPTS = 10

/**
 * What happens along one axis: `length` source pixels from `start` on are resized to `resized` pixels, and the output begins at `offset`
 * among those. Output pixels beyond either end are black.
 */
interface Axis {
  start: number
  length: number
  resized: number
  offset: number
}

/**
 * Resizes, crops, pads and flips an image in one pass.
 *
 * @param rng - draws the random transforms; without it, only the deterministic ones are applied
 */
export function applyGeometry(image: Pixels, transform: Geometry, rng?: Rng): Pixels {
  const { height, width, augment } = transform
  const [rows, columns] =
    rng && augment.resizedCrop
      ? randomResizedCrop(image, transform, augment.resizedCrop.minArea, rng)
      : resizeAndCrop(image, transform, rng)
  const flip = rng !== undefined && augment.flip === true && rng.int(2) === 1
  const keeps = (axis: Axis, from: number, to: number) => from === to && axis.length === from && axis.resized === to && axis.offset === 0
  if (!flip && keeps(rows, image.height, height) && keeps(columns, image.width, width)) return image
  return resample(image, bilinearFilter(rows, height, false), bilinearFilter(columns, width, flip))
}

/** Returns the size of an image after resizing and before cropping. The longer side is rounded down, as in torchvision. */
export function resizedSize({ height, width }: Size, resize: Geometry['resize'], crop: Size): Size {
  if (resize === 'none') return { height, width }
  if (resize !== 'cover' && 'height' in resize) return resize
  const least = resize === 'cover' ? crop : { height: resize.shorterSide, width: resize.shorterSide }
  return least.height * width >= least.width * height
    ? { height: least.height, width: Math.floor((least.height * width) / height) }
    : { height: Math.floor((least.width * height) / width), width: least.width }
}

function resizeAndCrop(image: Size, transform: Geometry, rng: Rng | undefined): [Axis, Axis] {
  const size = resizedSize(image, transform.resize, transform)
  const padding = transform.augment.crop?.padding
  const axis = (side: keyof Size): Axis => {
    const spare = size[side] - transform[side]
    const random = rng !== undefined && padding !== undefined && spare + 2 * padding >= 0
    const offset = random ? rng.int(spare + 2 * padding + 1) - padding : centreOffset(spare)
    return { start: 0, length: image[side], resized: size[side], offset }
  }
  return [axis('height'), axis('width')]
}

/** torchvision rounds half of the spare pixels to the nearest even number when it crops, and towards zero when it pads. */
function centreOffset(spare: number): number {
  return Math.trunc(spare / 2) + (spare % 4 === 3 ? 1 : 0)
}

/** Chooses a box as in Szegedy et al. 2015 (arXiv:1409.4842). If no box fits, it takes the largest central one of an allowed shape. */
function randomResizedCrop(image: Size, output: Size, minArea: number, rng: Rng): [Axis, Axis] {
  const place = (box: Size, start: (spare: number) => number): [Axis, Axis] => [
    { start: start(image.height - box.height), length: box.height, resized: output.height, offset: 0 },
    { start: start(image.width - box.width), length: box.width, resized: output.width, offset: 0 }
  ]
  for (let attempt = 0; attempt < CROP_ATTEMPTS; attempt++) {
    const area = image.height * image.width * (minArea + (1 - minArea) * rng.float())
    const aspect = MIN_ASPECT * (MAX_ASPECT / MIN_ASPECT) ** rng.float()
    const [height, width] = [Math.round(Math.sqrt(area / aspect)), Math.round(Math.sqrt(area * aspect))]
    if (height > 0 && width > 0 && height <= image.height && width <= image.width)
      return place({ height, width }, spare => rng.int(spare + 1))
  }
  const height = Math.min(image.height, Math.round(image.width / MIN_ASPECT))
  const width = Math.min(image.width, Math.round(image.height * MAX_ASPECT))
  return place({ height, width }, spare => spare >> 1)
}

/** Computes a triangle filter that widens when the image shrinks. This is the antialiased bilinear filter of Pillow and torchvision. */
function bilinearFilter({ start, length, resized, offset }: Axis, outputs: number, reversed: boolean): Filter {
  const step = length / resized
  const radius = Math.max(1, step)
  const stride = step === 1 ? 1 : 2 * Math.ceil(radius) + 1
  // One buffer holds all three arrays, because allocation is most of the cost for a small image.
  const buffer = new ArrayBuffer(outputs * (8 + 2 * stride))
  const starts = new Uint32Array(buffer, 0, outputs)
  const counts = new Uint32Array(buffer, 4 * outputs, outputs)
  const weights = new Uint16Array(buffer, 8 * outputs)
  for (let i = 0; i < outputs; i++) {
    const position = offset + (reversed ? outputs - 1 - i : i)
    if (position < 0 || position >= resized) continue
    const centre = (position + 0.5) * step - 0.5
    const first = Math.max(0, Math.floor(centre - radius) + 1)
    const count = Math.min(length, Math.ceil(centre + radius)) - first
    let total = 0
    for (let k = 0; k < count; k++) total += radius - Math.abs(first + k - centre)
    // Rounding the running sum, instead of each weight, makes the weights add up to exactly one.
    for (let k = 0, sum = 0, assigned = 0; k < count; k++) {
      sum += radius - Math.abs(first + k - centre)
      const rounded = Math.round((FILTER_UNIT * sum) / total)
      weights[i * stride + k] = rounded - assigned
      assigned = rounded
    }
    starts[i] = start + first
    counts[i] = count
  }
  return { starts, counts, weights }
}
