import { MalformedError } from '../../common/index.ts'
import type { NdArray, Value } from '../formats/types.ts'
import { type DecodeOptions, decodeImage } from '../images/decode.ts'
import { type DecodedImage, fromPlanes, toPlanes } from '../images/pixels.ts'
import type { ValueRange } from '../images/value-range.ts'
import { decodeToPlanes, type ImageFormat } from '../presets/classic-decode.ts'
import { NeedsStandardPreset } from '../presets/preset.ts'
import { sampleSize } from '../splits.ts'
import type { ImageTransform } from '../transforms/types.ts'

/** Says how the values of a field are read as images. */
export interface ImageSource {
  field: string
  /** Whether the EXIF orientation of a file is applied. */
  exif: boolean
  /** For arrays: the order of their axes, and whether their channels are blue, green, red. */
  array?: { axes: 'chw' | 'hwc'; bgr: boolean }
  /** Decodes files as the classic preset does. Its resizing and colour conversion give slightly different bytes. */
  inAdvance?: Omit<ImageFormat, 'bgr'>
}

/** The settings of the image encoding. */
export interface ImageSettings extends ImageSource, ImageTransform {
  /** The values that become 0 and 255 in images with more than 8 bits per value. */
  range?: ValueRange
}

/**
 * Decodes a file, or interprets an array, as an image whose colours are red, green, blue.
 *
 * @throws MalformedError whose message completes a sentence about the record
 */
export async function readImage(value: Value, source: ImageSource & DecodeOptions): Promise<DecodedImage> {
  if (value instanceof Uint8Array) return await decodeFile(value, source)
  if (value === null || typeof value !== 'object') throw new MalformedError(`has no image in '${source.field}'`)
  return arrayImage(value, source.array ?? { axes: 'hwc', bgr: false })
}

async function decodeFile(bytes: Uint8Array, source: ImageSource & DecodeOptions): Promise<DecodedImage> {
  if (source.inAdvance !== undefined) {
    try {
      const { data, shape } = await decodeToPlanes(bytes, { ...source.inAdvance, bgr: false })
      return fromPlanes(data, shape)
    } catch (error) {
      if (!(error instanceof NeedsStandardPreset)) throw error
    }
  }
  return await decodeImage(bytes, source)
}

function arrayImage({ data: values, shape }: NdArray, { axes, bgr }: NonNullable<ImageSource['array']>): DecodedImage {
  if (shape.length < 2 || shape.length > 3 || values.length === 0 || values.length !== sampleSize(shape))
    throw new MalformedError(`has an array of the shape [${shape.join(', ')}], which is not an image`)
  const data = values instanceof Uint8Array ? values : new Float32Array(values)
  const floats = values instanceof Float32Array || values instanceof Float64Array
  const wide = data instanceof Uint8Array ? {} : ({ wide: floats ? 'float' : 'integer' } as const)
  if (shape.length === 3 && axes === 'chw') return { ...fromPlanes(data, shape, bgr && shape[0] === 3), ...wide }
  const [height, width, channels = 1] = shape as [number, number, number?]
  const image = { data, height, width, channels }
  return { ...(bgr && channels === 3 ? fromPlanes(toPlanes(image, true), [channels, height, width]) : image), ...wide }
}
