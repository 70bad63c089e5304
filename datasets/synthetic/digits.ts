import { createRng, type Rng, shuffle } from '../../common/index.ts'
import type { SampleWriter } from '../splits.ts'
import { type Affine, type Canvas, drawSegment, drawStroke, rotation } from './canvas.ts'
import { digitGlyphs, type Glyph } from './glyphs.ts'

/** `[channels, height, width]` of `digits`. */
export const DIGITS_SHAPE = [1, 28, 28]
const SIDE = 28
const CLASSES = 10

/**
 * Returns a generator of digits that look handwritten, light on a dark background. Sample `id` depends only on (seed, id). Each block of
 * ten ids contains every digit once.
 *
 * A sample starts from one of the glyphs for its digit. The control points are jittered, and the glyph is rotated, slanted, scaled and
 * shifted. It is drawn with a random pen width and intensity, and specks, a scratch and noise are added. The amounts are tuned so that,
 * with 12,000 samples, a linear model stays near 80% accuracy, while LeNet (batch size 64, learning rate 0.02, momentum 0.9) exceeds 97.5%
 * in two epochs and 99% in three.
 */
export function digitGenerator(seed: number): SampleWriter {
  const canvas: Canvas = { side: SIDE, ink: new Float32Array(SIDE * SIDE) }
  const points = new Float64Array(64)
  const classes = new Uint8Array(CLASSES)
  let block = -1
  return (id, into, offset) => {
    const at = Math.floor(id / CLASSES)
    if (at !== block) {
      for (let i = 0; i < CLASSES; i++) classes[i] = i
      shuffle(classes, createRng(`digits/${seed}/classes/${at}`))
      block = at
    }
    const digit = classes[id % CLASSES]!
    const rng = createRng(`digits/${seed}/${id}`)
    canvas.ink.fill(0)
    drawClutter(canvas, rng)
    const glyphs = digitGlyphs[digit]!
    drawGlyph(canvas, glyphs[rng.int(glyphs.length)]!, rng, points)
    writePixels(canvas, rng, into, offset)
    return digit
  }
}

/** Returns a uniform random number in [−size, size). */
function jitter(rng: Rng, size: number): number {
  return (2 * rng.float() - 1) * size
}

function drawGlyph(canvas: Canvas, glyph: Glyph, rng: Rng, points: Float64Array): void {
  const map = randomTransform(rng)
  const width = 1.5 + 1.9 * rng.float()
  const shake = 0.042
  for (const stroke of glyph) {
    for (let i = 0; i < stroke.length; i += 2) {
      if (i > 0 && stroke[i] === stroke[i - 2] && stroke[i + 1] === stroke[i - 1]) {
        points[i] = points[i - 2]!
        points[i + 1] = points[i - 1]!
        continue
      }
      const x = stroke[i]! - 0.5 + jitter(rng, shake)
      const y = stroke[i + 1]! - 0.5 + jitter(rng, shake)
      points[i] = map.xx * x + map.xy * y + map.x0
      points[i + 1] = map.yx * x + map.yy * y + map.y0
    }
    drawStroke(canvas, points, stroke.length, width * (1 + jitter(rng, 0.2)), width * (1 + jitter(rng, 0.3)))
  }
}

/** Maps the unit square onto the canvas: rotated by up to 19°, slanted, 18 to 26.5 pixels high and up to 2.7 pixels off centre. */
function randomTransform(rng: Rng): Affine {
  const [cos, sin] = rotation(jitter(rng, 0.17))
  const slant = jitter(rng, 0.33)
  const height = 18 + 8.5 * rng.float()
  const breadth = height * (0.7 + 0.4 * rng.float())
  return {
    xx: cos * breadth,
    xy: (cos * slant - sin) * height,
    yx: sin * breadth,
    yy: (sin * slant + cos) * height,
    x0: (SIDE - 1) / 2 + jitter(rng, 2.7),
    y0: (SIDE - 1) / 2 + jitter(rng, 2.7)
  }
}

/** Draws up to four specks, and a scratch in one third of the images. */
function drawClutter(canvas: Canvas, rng: Rng): void {
  for (let n = rng.int(5); n > 0; n--) {
    const x = rng.float() * SIDE
    const y = rng.float() * SIDE
    drawSegment(canvas, x, y, x, y, 0.5 + rng.float())
  }
  if (rng.int(3) > 0) return
  const x = rng.float() * SIDE
  const y = rng.float() * SIDE
  drawSegment(canvas, x, y, x + jitter(rng, 6), y + jitter(rng, 6), 0.4 + 0.6 * rng.float())
}

/** Converts ink coverage to bytes, with a random intensity and a random amount of noise. */
function writePixels({ ink }: Canvas, rng: Rng, into: Uint8Array, offset: number): void {
  const strength = 150 + 105 * rng.float()
  const noise = 4 + 36 * rng.float()
  for (let i = 0; i < ink.length; i++) {
    const value = ink[i]! * strength + (rng.float() + rng.float() - 0.8) * noise
    into[offset + i] = value < 0 ? 0 : value > 255 ? 255 : Math.floor(value)
  }
}
