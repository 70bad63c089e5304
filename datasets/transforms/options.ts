import { InvalidParametersError } from '../../common/index.ts'
import type { UriOptions } from '../options.ts'
import { resizedSize } from './geometry.ts'
import type { Augmentation, ImageTransform, Jitter, Size } from './types.ts'

/** The maximum height and width of a tensor. */
const MAX_SIDE = 4096

const TRANSFORM_OPTIONS =
  'augment size resize crop height width channels bgr normalize mean std random-crop random-resized-crop flip jitter'.split(' ')

/** The means and standard deviations that `normalize` can name, for values from 0 to 1. */
const NORMALIZATIONS = {
  imagenet: { mean: [0.485, 0.456, 0.406], std: [0.229, 0.224, 0.225] },
  cifar: { mean: [0.4914, 0.4822, 0.4465], std: [0.247, 0.2435, 0.2616] },
  unit: { mean: [0], std: [1] },
  symmetric: { mean: [0.5], std: [0.5] },
  none: { mean: [0], std: [1 / 255] }
}

/** The transforms that the options ask for. Whatever is undefined follows from the images. */
export interface TransformRequest {
  resize: ImageTransform['resize'] | undefined
  crop: Size | undefined
  channels: number | undefined
  bgr: boolean | undefined
  /** One value, or one for each of red, green and blue, on the scale of 0 to 255. */
  mean: number[] | undefined
  std: number[] | undefined
  augment: Augmentation
}

/** What a dataset's images are like, and how they are scaled if the options do not say. */
export interface ImageDefaults extends Size {
  channels: number
  /** Whether all images are expected to have this size. */
  uniform: boolean
  bgr: boolean
  /** Returns the scaling for a number of channels, with the means in red, green, blue order. */
  scaling(channels: number): { mean: number[]; scale: number }
}

export function hasTransformOptions(options: UriOptions): boolean {
  return TRANSFORM_OPTIONS.some(name => options.has(name))
}

/**
 * Reads the options that transform images. An explicit option overrides the corresponding part of an `augment` preset.
 *
 * @throws InvalidParametersError if a value is invalid or two options contradict each other
 */
export function readTransformOptions(options: UriOptions): TransformRequest {
  const preset = options.choice('augment', ['cifar', 'imagenet', 'none'])
  const channels = options.parse('channels', '1 or 3', text => (text === '1' || text === '3' ? Number(text) : undefined))
  const names = Object.keys(NORMALIZATIONS) as (keyof typeof NORMALIZATIONS)[]
  const name = options.choice('normalize', names) ?? (preset === 'imagenet' && channels !== 1 ? 'imagenet' : undefined)
  const named = name && NORMALIZATIONS[name]
  const fractions = (option: 'mean' | 'std', min: number) =>
    (readNumbers(options, option, min, 1) ?? named?.[option])?.map(value => Number((255 * value).toPrecision(12)))
  const bgr = options.flag('bgr')
  const [mean, std] = [fractions('mean', 0), fractions('std', 0.001)]
  return {
    ...readSizes(options, preset === 'imagenet'),
    channels: channels ?? (bgr || mean?.length === 3 || std?.length === 3 ? 3 : undefined),
    bgr,
    mean,
    std,
    augment: readAugmentation(options, preset)
  }
}

/**
 * Completes a request with what is known about the images.
 *
 * @throws InvalidParametersError if the options do not fit the images
 */
export function resolveTransform(request: TransformRequest, images: ImageDefaults): ImageTransform {
  const { resize = 'cover', channels = images.channels, augment } = request
  const bgr = channels === 3 && (request.bgr ?? images.bgr)
  const square = typeof resize === 'object' && 'shorterSide' in resize && !images.uniform ? resize.shorterSide : undefined
  const { height, width } = request.crop ?? (square === undefined ? resizedSize(images, resize, images) : { height: square, width: square })
  const scaling = request.mean && request.std ? undefined : images.scaling(channels)
  const perChannel = (name: string, values: number[]): number[] => {
    if (values.length === 1) return new Array<number>(channels).fill(values[0]!)
    if (values.length === channels) return bgr ? values.toReversed() : values
    throw new InvalidParametersError(`the images have ${channels} channel(s), but the ${name} has ${values.length} values; give one value`)
  }
  const mean = perChannel('mean', request.mean ?? scaling!.mean)
  const std = perChannel('standard deviation', request.std ?? [1 / scaling!.scale])
  return { channels, height, width, resize, bgr, mean, std, augment }
}

function readSizes(options: UriOptions, imagenet: boolean): Pick<TransformRequest, 'resize' | 'crop'> {
  const square = (side: number | Size | undefined) => (typeof side === 'number' ? { height: side, width: side } : side)
  const [height, width] = [options.integer('height', 1, MAX_SIDE), options.integer('width', 1, MAX_SIDE)]
  const [size, crop, given] = [square(readSize(options, 'size')), square(readSize(options, 'crop')), readSize(options, 'resize')]
  if ((height === undefined) !== (width === undefined)) throw new InvalidParametersError('give both height and width, or neither')
  if (height !== undefined && given !== undefined) throw new InvalidParametersError('give either resize, or height and width')
  if (size !== undefined && (crop ?? given ?? height) !== undefined)
    throw new InvalidParametersError('size both resizes and crops, so it cannot be combined with resize, crop, height or width')
  const stretched = height !== undefined && width !== undefined ? { height, width } : undefined
  const resize = typeof given === 'number' ? { shorterSide: given } : (given ?? stretched)
  if (!imagenet) return { resize: resize ?? (crop && 'none'), crop: size ?? crop }
  // ImageNet models are evaluated on the central 224 of 256 pixels. Other sizes keep that proportion.
  const resizedSide = typeof given === 'number' ? given : 256
  const output = size ?? crop ?? (resize && 'height' in resize ? resize : square(Math.max(1, Math.round((resizedSide * 224) / 256)))!)
  return { resize: resize ?? { shorterSide: Math.round((Math.max(output.height, output.width) * 256) / 224) }, crop: output }
}

function readAugmentation(options: UriOptions, preset: string | undefined): Augmentation {
  const padding = options.parse('random-crop', `a padding from 0 to ${MAX_SIDE} pixels`, text =>
    /^\d*$/.test(text) && Number(text) <= MAX_SIDE ? Number(text) : undefined
  )
  const minArea = options.parse('random-resized-crop', 'the smallest fraction of the area, above 0 and at most 1', text => {
    const value = text === '' ? 0.08 : Number(text)
    return value > 0 && value <= 1 ? value : undefined
  })
  const flip = options.flag('flip') ?? (preset === 'cifar' || preset === 'imagenet')
  const jitter = options.parse('jitter', 'a strength such as 0.4, or BRIGHTNESS,CONTRAST,SATURATION,HUE with a hue up to 0.5', parseJitter)
  const colours = { ...(flip && { flip }), ...(jitter && { jitter }) }
  if (padding !== undefined && minArea !== undefined) throw new InvalidParametersError('give either random-crop or random-resized-crop')
  if (minArea !== undefined) return { resizedCrop: { minArea }, ...colours }
  if (padding !== undefined || preset === 'cifar') return { crop: { padding: padding ?? 4 }, ...colours }
  return preset === 'imagenet' ? { resizedCrop: { minArea: 0.08 }, ...colours } : colours
}

function parseJitter(text: string): Jitter | undefined {
  const values = parseNumbers(text, 0, 10)
  if (values === undefined || values.length === 2 || values.length > 4) return undefined
  const [brightness = 0, contrast = brightness, saturation = brightness, hue = 0] = values
  return hue <= 0.5 ? { brightness, contrast, saturation, hue } : undefined
}

function readSize(options: UriOptions, name: string): number | Size | undefined {
  return options.parse(name, `N or HEIGHTxWIDTH, from 1 to ${MAX_SIDE} pixels`, text => {
    const [height, width] = (/^\d+([x×]\d+)?$/.test(text) && parseNumbers(text.replace(/[x×]/, ','), 1, MAX_SIDE)) || []
    return height === undefined || width === undefined ? height : { height, width }
  })
}

function readNumbers(options: UriOptions, name: string, min: number, max: number): number[] | undefined {
  return options.parse(name, `one number from ${min} to ${max}, or one for each channel, where 1 stands for white`, text =>
    parseNumbers(text, min, max)
  )
}

/** Parses numbers that are separated by commas. It returns undefined unless all of them are within the bounds. */
export function parseNumbers(text: string, min: number, max: number): number[] | undefined {
  const values = text.split(',').map(part => (part.trim() === '' ? Number.NaN : Number(part)))
  return values.every(value => value >= min && value <= max) ? values : undefined
}
