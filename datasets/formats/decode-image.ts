import { availableParallelism } from 'node:os'
import { MalformedError } from '../../common/index.ts'
import { printable } from '../options.ts'

/** The number of images decoded concurrently. It is large enough to keep the cores busy while other images are read and written. */
export const DECODE_CONCURRENCY = Math.max(8, 2 * availableParallelism())
/** The maximum number of pixels in an image that will be resized. */
const MAX_PIXELS = 2 ** 28
/** The maximum number of pixels in an image that is not resized. */
const MAX_UNRESIZED_PIXELS = 2 ** 24
/** The weights of red, green and blue that OpenCV, and therefore Caffe, uses to convert to greyscale, in units of 2⁻¹⁴. */
const GREY_WEIGHTS = [4899, 9617, 1868] as const

/** The format to decode an image to. Properties that are undefined keep the value of the source image. */
export interface ImageFormat {
  height?: number | undefined
  width?: number | undefined
  /** 1 or 3. */
  channels?: number | undefined
  /** Whether to order the channels blue, green, red, as Caffe does. */
  bgr: boolean
}

export interface DecodedImage {
  /** [channels, height, width] */
  shape: number[]
  data: Uint8Array
  displayName: string
}

/**
 * Decodes an image to bytes in CHW order. Like Caffe, it stretches the image to the requested size and ignores the aspect ratio.
 *
 * @param shown - the name of the image in error messages
 * @throws MalformedError if the bytes cannot be decoded
 */
export async function decodeImage(
  bytes: Uint8Array,
  { height, width, bgr, ...form }: ImageFormat,
  displayName: string
): Promise<DecodedImage> {
  // Load sharp on demand, because it is large and many jobs do not use images.
  const { default: sharp } = await import('sharp')
  const image = sharp(bytes, { limitInputPixels: height === undefined ? MAX_UNRESIZED_PIXELS : MAX_PIXELS })
    .removeAlpha()
    .toColourspace('srgb')
  const sized = height === undefined ? image : image.resize({ height, width: width!, fit: 'fill' })
  const fail = (error: Error): never => {
    throw new MalformedError(`${displayName}: cannot be decoded as an image (${printable(String(error.message).split('\n')[0]!)})`, {
      cause: error
    })
  }
  const { data, info } = await sized.raw({ depth: 'uchar' }).toBuffer({ resolveWithObject: true }).catch(fail)
  const channels = form.channels ?? ((await sharp(bytes).metadata().then(isGrey, fail)) ? 1 : 3)
  const plane = info.height * info.width
  const planes = new Uint8Array(channels * plane)
  if (channels === 1) {
    for (let i = 0, at = 0; i < plane; i++, at += info.channels)
      planes[i] = (data[at]! * GREY_WEIGHTS[0] + data[at + 1]! * GREY_WEIGHTS[1] + data[at + 2]! * GREY_WEIGHTS[2] + 2 ** 13) >> 14
  } else {
    for (let c = 0; c < channels; c++) {
      const from = bgr ? channels - 1 - c : c
      for (let i = 0; i < plane; i++) planes[c * plane + i] = data[i * info.channels + from]!
    }
  }
  return { shape: [channels, info.height, info.width], data: planes, displayName }
}

function isGrey({ channels, hasAlpha }: { channels?: number; hasAlpha?: boolean }): boolean {
  return channels === (hasAlpha ? 2 : 1)
}
