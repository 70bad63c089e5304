import { createRng, type Rng, shuffle } from '../../common/index.ts'
import type { SampleWriter } from '../splits.ts'
import { type Canvas, drawSegment, rotation } from './canvas.ts'

/** `[channels, height, width]` of `shapes32`. */
export const SHAPES32_SHAPE = [3, 32, 32]
const SIDE = 32
const PLANE = SIDE * SIDE

/**
 * A signed distance function: how many pixels the point (u, v) is inside a shape of size `r`, or a negative value if it is outside. The
 * class of an image is the index of its shape in {@link shapes}.
 */
type Shape = (u: number, v: number, r: number) => number

const shapes: Shape[] = [
  // disc
  (u, v, r) => r - Math.sqrt(u * u + v * v),
  // ring
  (u, v, r) => 0.2 * r - Math.abs(Math.sqrt(u * u + v * v) - 0.85 * r),
  // square
  (u, v, r) => 0.85 * r - Math.max(Math.abs(u), Math.abs(v)),
  // triangle
  (u, v, r) => 0.6 * r - Math.max(v, 0.8660254037844386 * Math.abs(u) - 0.5 * v),
  // cross
  (u, v, r) => Math.max(Math.min(r - Math.abs(u), 0.32 * r - Math.abs(v)), Math.min(0.32 * r - Math.abs(u), r - Math.abs(v))),
  star,
  // crescent
  (u, v, r) => Math.min(r - Math.sqrt(u * u + v * v), Math.sqrt((u - 0.5 * r) * (u - 0.5 * r) + v * v) - 0.8 * r),
  // stripes
  (u, _v, r) => band(u, 0.7 * r),
  // checks
  (u, v, r) => {
    const a = band(u, 0.9 * r)
    const b = band(v, 0.9 * r)
    return (a > 0 === b > 0 ? 1 : -1) * Math.min(Math.abs(a), Math.abs(b))
  },
  // dots
  (u, v, r) => {
    const a = cell(u, 0.8 * r)
    const b = cell(v, 0.8 * r)
    return 0.26 * r - Math.sqrt(a * a + b * b)
  }
]

/** Shapes from this index onwards are textures, which fill a patch of the image instead of forming a single object. */
const FIRST_TEXTURE = 7

/** The class names of `shapes32`, in label order. */
export const shapes32Classes = ['disc', 'ring', 'square', 'triangle', 'cross', 'star', 'crescent', 'stripes', 'checks', 'dots']

/**
 * Returns a generator of coloured shapes and textures. Sample `id` depends only on (seed, id). Each block of ten ids contains every class
 * once.
 *
 * Colour is independent of the class: the shape has any colour brighter than the background, which is a gradient between two colours. The
 * shape is rotated by up to 33° and may be mirrored, and its size and position vary. Strokes of another colour may cross it, and noise is
 * added to the whole image.
 */
export function shapeGenerator(seed: number): SampleWriter {
  const clutter: Canvas = { side: SIDE, ink: new Float32Array(PLANE) }
  const classes = new Uint8Array(shapes.length)
  const colours = new Float64Array(12)
  let block = -1
  return (id, into, offset) => {
    const at = Math.floor(id / shapes.length)
    if (at !== block) {
      for (let i = 0; i < classes.length; i++) classes[i] = i
      shuffle(classes, createRng(`shapes32/${seed}/classes/${at}`))
      block = at
    }
    const label = classes[id % shapes.length]!
    const rng = createRng(`shapes32/${seed}/${id}`)
    pickColours(rng, colours)
    drawClutter(clutter, rng)
    paint(label, colours, clutter.ink, rng, into, offset)
    return label
  }
}

function paint(label: number, colours: Float64Array, clutter: Float32Array, rng: Rng, into: Uint8Array, offset: number): void {
  const shape = shapes[label]!
  const texture = label >= FIRST_TEXTURE
  const [cos, sin] = rotation(0.3 * (2 * rng.float() - 1))
  const flip = rng.float() < 0.5 ? -1 : 1
  const size = 7 + 5.5 * rng.float()
  const cx = (SIDE - 1) / 2 + (2 * rng.float() - 1) * 3.5
  const cy = (SIDE - 1) / 2 + (2 * rng.float() - 1) * 3.5
  const patch = 10 + 10 * rng.float()
  const noise = 10 + 40 * rng.float()
  // The direction of the background gradient, which ranges from 0 to 1 across the image.
  const gx = (2 * rng.float() - 1) / SIDE
  const gy = (2 * rng.float() - 1) / SIDE
  for (let y = 0, i = 0; y < SIDE; y++) {
    for (let x = 0; x < SIDE; x++, i++) {
      const px = x - cx
      const py = y - cy
      let inside = shape(flip * (cos * px + sin * py), cos * py - sin * px, size)
      if (texture) inside = Math.min(inside, patch - Math.sqrt(px * px + py * py))
      const cover = clamp(inside + 0.5, 1)
      const line = clutter[i]!
      const shade = 0.5 + gx * (x - SIDE / 2) + gy * (y - SIDE / 2)
      for (let c = 0; c < 3; c++) {
        let value = colours[c]! + shade * (colours[3 + c]! - colours[c]!)
        value += cover * (colours[6 + c]! - value)
        value += line * (colours[9 + c]! - value)
        value += (rng.float() - 0.5) * noise
        into[offset + c * PLANE + i] = Math.floor(clamp(value, 255))
      }
    }
  }
}

/** Picks two background colours, a shape colour whose channel sum exceeds both of theirs by at least 120, and a colour for the clutter. */
function pickColours(rng: Rng, colours: Float64Array): void {
  let background = 0
  let shaded = 0
  let shape = 0
  while (shape - Math.max(background, shaded) < 120) {
    background = 0
    shaded = 0
    shape = 0
    for (let c = 0; c < 3; c++) {
      colours[c] = 200 * rng.float()
      colours[3 + c] = clamp(colours[c]! + 120 * (rng.float() - 0.5), 255)
      colours[6 + c] = 255 * rng.float()
      colours[9 + c] = 255 * rng.float()
      background += colours[c]!
      shaded += colours[3 + c]!
      shape += colours[6 + c]!
    }
  }
}

/** Draws up to two strokes across the image. */
function drawClutter(canvas: Canvas, rng: Rng): void {
  canvas.ink.fill(0)
  for (let n = rng.int(3); n > 0; n--) {
    const x = rng.float() * SIDE
    const y = rng.float() * SIDE
    drawSegment(canvas, x, y, x + 24 * (rng.float() - 0.5), y + 24 * (rng.float() - 0.5), 0.8 + 1.4 * rng.float())
  }
}

/** A five-pointed star. The plane is folded onto one half of one point, whose edge runs from the tip (0, r) to the notch. */
function star(u: number, v: number, r: number): number {
  let x = Math.abs(u)
  let y = v
  // Reflect across the lines at 36° and 72° from the axis of the tip.
  const d1 = x * 0.8090169943749475 - y * 0.5877852522924731
  if (d1 > 0) {
    x -= 2 * d1 * 0.8090169943749475
    y += 2 * d1 * 0.5877852522924731
  }
  const d2 = -x * 0.8090169943749475 - y * 0.5877852522924731
  if (d2 > 0) {
    x += 2 * d2 * 0.8090169943749475
    y += 2 * d2 * 0.5877852522924731
  }
  x = Math.abs(x)
  // The notch is at 36°, at 0.42 of the tip's radius.
  const tip = 1.1 * r
  const nx = 0.42 * tip * 0.5877852522924731
  const ny = 0.42 * tip * 0.8090169943749475
  const ex = nx
  const ey = ny - tip
  return (ex * (y - tip) - ey * x < 0 ? 1 : -1) * (Math.abs(ex * (y - tip) - ey * x) / Math.sqrt(ex * ex + ey * ey))
}

/** Returns the signed distance into the nearest stripe. Stripes repeat every `period` and are half a period wide. */
function band(u: number, period: number): number {
  return 0.25 * period - Math.abs(cell(u, period))
}

/** Returns the signed distance from the centre of the nearest grid cell. */
function cell(u: number, period: number): number {
  const at = u / period
  return (at - Math.floor(at) - 0.5) * period
}

function clamp(x: number, max: number): number {
  return x < 0 ? 0 : Math.min(x, max)
}
