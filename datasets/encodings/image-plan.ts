import { InvalidParametersError, MalformedError } from '../../common/index.ts'
import type { Pixels } from '../../native/index.ts'
import type { Field, IndexContext, Value } from '../formats/types.ts'
import { loadJpegTurbo } from '../images/decode.ts'
import { type DecodedImage, withChannels } from '../images/pixels.ts'
import { RangeFinder, toByteScale, type ValueRange } from '../images/value-range.ts'
import type { UriOptions } from '../options.ts'
import { sampleOrder } from '../order.ts'
import { createPace } from '../pace.ts'
import { COLOUR_SCALE, GREY_SCALING } from '../splits.ts'
import { parseNumbers, readTransformOptions, resolveTransform } from '../transforms/options.ts'
import type { Size } from '../transforms/types.ts'
import type { Scaling } from '../types.ts'
import { type ImageSettings, type ImageSource, readImage } from './image-settings.ts'
import type { TrainingRecords } from './types.ts'

/** The sample from which the settings are derived has at most this many images. It ends earlier once it has this many pixels. */
const SAMPLE_IMAGES = 512
const SAMPLE_PIXELS = 2 ** 24
const MIN_SAMPLE_IMAGES = 8
/** The side of the square that images get if their sizes differ, or if they have more than `MAX_DEFAULT_PIXELS` pixels. */
const DEFAULT_SIDE = 224
const MAX_DEFAULT_PIXELS = 2 ** 20

/** The size of a sampled image, and its average colour as an image of one pixel. */
interface Summary extends Size {
  average: DecodedImage
}

/**
 * Derives the settings of the image encoding from the options and from a sample of the training images.
 *
 * @throws InvalidParametersError if an option is invalid, MalformedError if no image of the sample can be read
 */
export async function planImages(field: Field, records: TrainingRecords, context: IndexContext): Promise<ImageSettings> {
  const { options, note } = context
  const request = readTransformOptions(options)
  const files = field.type === 'image'
  const source: ImageSource = {
    field: field.name,
    exif: files && (options.flag('exif') ?? true),
    ...((!files || field.pixels !== undefined) && { array: { axes: axesOf(field, options), bgr: field.bgr ?? false } })
  }
  const givenRange = options.parse('range', 'BLACK,WHITE, such as 0,4095', parseRange)
  const { summaries, foundRange } = await summarize(source, records, context)
  const range = givenRange ?? foundRange
  if (givenRange === undefined && range !== undefined)
    note(
      `the images have more than 8 bits per value: ${range[0]} is read as black and ${range[1]} as white; range=BLACK,WHITE changes that`
    )

  const { height, width } = summaries[0]!
  const uniform = summaries.every(other => other.height === height && other.width === width)
  const keepsSize = uniform && (height * width <= MAX_DEFAULT_PIXELS || request.resize !== undefined)
  const shorterSides = summaries.map(size => Math.min(size.height, size.width)).sort((a, b) => a - b)
  const side = Math.min(DEFAULT_SIDE, shorterSides[shorterSides.length >> 1]!)
  const channels = Math.max(...summaries.map(({ average }) => average.channels))
  if (request.channels !== undefined && channels > 4)
    throw new InvalidParametersError(`the images have ${channels} channels, which cannot be converted to ${request.channels}`)
  const transform = resolveTransform(request, {
    ...(keepsSize ? { height, width } : { height: side, width: side }),
    channels,
    uniform,
    bgr: field.bgr ?? false,
    scaling: wanted => defaultScaling(summaries, wanted, range)
  })

  if (!keepsSize && request.resize === undefined && request.crop === undefined) {
    const why = `the ${summaries.length} images that were sampled ${uniform ? `are ${height}×${width}` : 'differ in size'}`
    note(`${why}, so every image is resized and cropped to ${side}×${side}; size=N changes that`)
  }
  return { ...source, ...(range && { range }), ...transform }
}

/** Scales greyscale as MNIST is scaled, and subtracts the mean of each channel from other images. */
function defaultScaling(summaries: Summary[], channels: number, range: ValueRange | undefined): Scaling {
  if (channels === 1) return GREY_SCALING
  const colours = summaries.map(({ average }) => withChannels(toByteScale(average, range), channels).data)
  const mean = (c: number) => colours.reduce((sum, colour) => sum + colour[c]!, 0) / colours.length
  return { mean: Array.from({ length: channels }, (_, c) => Math.round(100 * mean(c)) / 100), scale: COLOUR_SCALE }
}

async function summarize(
  source: ImageSource,
  records: TrainingRecords,
  { signal, note }: IndexContext
): Promise<{ summaries: Summary[]; foundRange: ValueRange | undefined }> {
  const { ids, columns } = await records.sample([source.field], SAMPLE_IMAGES)
  const values = columns[source.field]!
  const summaries: Summary[] = []
  const finder = new RangeFinder()
  const pace = createPace('sampling images', signal)
  let firstProblem: string | undefined
  let pixels = 0
  // Records are often sorted by class, so a sample that ends early must not take them in order.
  for (const i of sampleOrder(ids.length, 'image sample', 0)) {
    try {
      const image = await readImage(values[i] ?? null, { ...source, portable: true })
      const average = { ...image, ...averageColour(image) }
      // This rejects an image with values that are not finite.
      toByteScale(average, undefined)
      finder.add(image)
      summaries.push({ height: image.height, width: image.width, average })
      pixels += image.height * image.width
    } catch (error) {
      // Bad records are reported when they are checked or encoded.
      if (!(error instanceof MalformedError)) throw error
      firstProblem ??= `${records.describe(ids[i]!)} ${error.message}`
    }
    if (pixels >= SAMPLE_PIXELS && summaries.length >= MIN_SAMPLE_IMAGES) break
    if (pace.due()) await pace.rest()
  }
  if (summaries.length === 0) throw new MalformedError(`none of the ${ids.length} images that were sampled can be read: ${firstProblem}`)
  if (Array.from(values).some(isJpeg) && (await loadJpegTurbo()) === undefined)
    note('JPEG files are decoded with sharp; for more than twice the speed, run: npm install @julusian/jpeg-turbo')
  return { summaries, foundRange: finder.range }
}

function averageColour({ data, channels }: Pixels): Pixels {
  const average = Float32Array.from({ length: channels }, (_, c) => {
    let sum = 0
    for (let at = c; at < data.length; at += channels) sum += data[at]!
    return (sum * channels) / data.length
  })
  return { data: average, height: 1, width: 1, channels }
}

function isJpeg(value: Value): boolean {
  return value instanceof Uint8Array && value[0] === 0xff && value[1] === 0xd8
}

/** @throws InvalidParametersError if the shape does not show which axis has the channels */
function axesOf({ name, pixels, shape = [] }: Field, options: UriOptions): 'chw' | 'hwc' {
  const known = options.choice('pixels', ['chw', 'hwc']) ?? pixels
  if (known !== undefined) return known
  const [first, last] = [shape[0], shape[2]].map(size => size !== undefined && size >= 1 && size <= 4)
  if (shape.length === 2 || first !== last) return first ? 'chw' : 'hwc'
  throw new InvalidParametersError(
    `'${name}' has the shape [${shape.join(', ')}], in which the channels may come first or last; add the option pixels=chw or pixels=hwc`
  )
}

function parseRange(text: string): ValueRange | undefined {
  const [black, white, more] = parseNumbers(text, -Number.MAX_VALUE, Number.MAX_VALUE) ?? []
  return black !== undefined && white !== undefined && more === undefined && black < white ? [black, white] : undefined
}
