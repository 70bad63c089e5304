import { InvalidParametersError } from '../../common/index.ts'
import type { Pixels } from '../../native/index.ts'
import { applyGeometry } from '../transforms/geometry.ts'
import type { ImageTransform } from '../transforms/types.ts'
import type { DatasetInfo, Tensor } from '../types.ts'
import { fromPlanes, withChannels } from './pixels.ts'

/** The longer side of an image on the sheet, and the space around and below it, in pixels. */
const [CELL, GAP, CAPTION_HEIGHT] = [128, 8, 18]
const COLUMNS = 8
const MAX_CAPTION_LENGTH = 20

/**
 * Converts one image of a batch back to bytes, by undoing the dataset's normalization. If the dataset does not say how its values were
 * scaled, the image's smallest value becomes black and its largest white.
 *
 * @param tensor - the dataset's first input, with the shape `[batch, channels, height, width]`
 */
export function toPixels(tensor: Tensor, index: number, dataset: Pick<DatasetInfo, 'scaling' | 'preprocessing' | 'bgr'>): Pixels {
  const shape = tensor.shape.slice(1)
  if (shape.length !== 3) throw new InvalidParametersError(`samples of the shape [${shape.join(', ')}] are not images`)
  const plane = shape[1]! * shape[2]!
  const values = tensor.data.subarray(index * shape[0]! * plane, (index + 1) * shape[0]! * plane)
  const { mean, std, bgr } = normalizationOf(dataset, values)
  const bytes = new Uint8ClampedArray(values.length)
  for (let c = 0, i = 0; i < values.length; c++) {
    const [shift, factor] = [mean[c] ?? mean[0]!, std[c] ?? std[0]!]
    for (const end = i + plane; i < end; i++) bytes[i] = values[i]! * factor + shift
  }
  return fromPlanes(new Uint8Array(bytes.buffer), shape, bgr)
}

function normalizationOf(
  { scaling, preprocessing, bgr = false }: Pick<DatasetInfo, 'scaling' | 'preprocessing' | 'bgr'>,
  values: Tensor['data']
): Pick<ImageTransform, 'mean' | 'std' | 'bgr'> {
  const input = preprocessing?.inputs[0]
  if (input?.encoding === 'image') return input.settings as ImageTransform
  if (scaling !== undefined) return { mean: scaling.mean, std: [1 / scaling.scale], bgr }
  let [min, max] = [Number.POSITIVE_INFINITY, Number.NEGATIVE_INFINITY]
  for (const value of values) [min, max] = [Math.min(min, value), Math.max(max, value)]
  const factor = max > min ? 255 / (max - min) : 0
  return { mean: [-min * factor], std: [factor], bgr }
}

/** Draws images in a grid, each with a caption below it, and returns a PNG file. Small images are enlarged without smoothing. */
export async function contactSheet(images: { pixels: Pixels; caption: string }[]): Promise<Uint8Array> {
  const { default: sharp } = await import('sharp')
  const width = GAP + Math.min(COLUMNS, images.length) * (CELL + GAP)
  const height = GAP + Math.ceil(images.length / COLUMNS) * (CELL + CAPTION_HEIGHT + GAP)
  const sheet = Buffer.alloc(3 * height * width, 255)
  const captions = images.map(({ pixels, caption }, i) => {
    const left = GAP + (i % COLUMNS) * (CELL + GAP)
    const top = GAP + Math.floor(i / COLUMNS) * (CELL + CAPTION_HEIGHT + GAP)
    draw(withChannels(pixels, 3), sheet, width, left, top)
    return `<text x="${left}" y="${top + CELL + CAPTION_HEIGHT - 4}">${escapeCaption(caption)}</text>`
  })
  const style = 'font-family="sans-serif" font-size="11"'
  const svg = `<svg xmlns="http://www.w3.org/2000/svg" width="${width}" height="${height}" ${style}>${captions.join('')}</svg>`
  return await sharp(sheet, { raw: { width, height, channels: 3 } })
    .composite([{ input: Buffer.from(svg) }])
    .removeAlpha()
    .png()
    .toBuffer()
}

function draw(image: Pixels, sheet: Uint8Array, sheetWidth: number, left: number, top: number): void {
  const scale = CELL / Math.max(image.height, image.width)
  const size = { height: Math.ceil(image.height * scale), width: Math.ceil(image.width * scale) }
  const { data, height, width } = scale < 1 ? applyGeometry(image, { ...size, resize: size, augment: {} }) : image
  for (let y = 0; y < size.height; y++) {
    for (let x = 0; x < size.width; x++) {
      const from = 3 * (Math.floor((y * height) / size.height) * width + Math.floor((x * width) / size.width))
      sheet.set(data.subarray(from, from + 3), 3 * ((top + y) * sheetWidth + left + x))
    }
  }
}

/** Shortens a caption and writes it as XML character references, so that a class name can never be read as markup. */
function escapeCaption(caption: string): string {
  const characters = [...caption.replace(/\p{C}/gu, '\ufffd')]
  const shown = characters.length > MAX_CAPTION_LENGTH ? [...characters.slice(0, MAX_CAPTION_LENGTH - 1), '…'] : characters
  return shown.map(character => `&#${character.codePointAt(0)};`).join('')
}
