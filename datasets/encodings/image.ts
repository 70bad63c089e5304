import { MalformedError } from '../../common/index.ts'
import type { Value } from '../formats/types.ts'
import { checkImage, type DecodeOptions } from '../images/decode.ts'
import { withChannels } from '../images/pixels.ts'
import { toByteScale } from '../images/value-range.ts'
import { createPace } from '../pace.ts'
import { createImageWriter, scalingOf } from '../transforms/apply.ts'
import { hasTransformOptions } from '../transforms/options.ts'
import { planImages } from './image-plan.ts'
import { type ImageSettings, readImage } from './image-settings.ts'
import type { BadRecord, Encoder, Encoding } from './types.ts'

/** Turns image files and arrays of pixels into normalized float32 tensors of the shape `[channels, height, width]`. */
export const imageEncoding: Encoding<ImageSettings> = {
  name: 'image',
  expensive: true,
  accepts([field, ...others], options) {
    if (field === undefined || others.length > 0) return false
    if (field.type !== 'array') return field.type === 'image'
    const [bytes, transformed] = [field.elements === 'uint8', hasTransformOptions(options) || options.has('range')]
    const given = options.text('pixels')
    if (given === 'none') return false
    // Arrays of other numbers have usually been normalized already, so they keep their values unless an option asks for more.
    if ((given ?? field.pixels) !== undefined) return bytes || transformed
    return bytes && transformed && [2, 3].includes(field.shape?.length ?? 0)
  },
  plan: ([field], records, context) => planImages(field!, records, context),
  tensors(settings, name) {
    const scaling = scalingOf(settings)
    return {
      tensors: [{ name, type: 'float32', shape: [settings.channels, settings.height, settings.width] }],
      ...(scaling && { scaling })
    }
  },
  create: createImageEncoder
}

function createImageEncoder(settings: ImageSettings): Encoder {
  const { field, channels, height, width, range } = settings
  const write = createImageWriter(settings)
  const read = async (value: Value, source: ImageSettings & DecodeOptions = settings) => {
    const image = toByteScale(await readImage(value, source), range)
    if (image.channels !== channels && channels !== 1 && channels !== 3)
      throw new MalformedError(`has ${image.channels} channels, but the other images have ${channels}`)
    return image.channels > channels ? withChannels(image, channels) : image
  }
  return {
    async encode(columns, ids, training) {
      const size = channels * height * width
      const data = new Float32Array(ids.length * size)
      const source = { ...settings, scratch: {} }
      const bad = await collectBad(columns[field]!, ids.length, async (value, i) =>
        write(await read(value, source), data, i * size, ids[i]!, training)
      )
      return { tensors: [{ data, shape: [ids.length, channels, height, width] }], bad }
    },
    check: (columns, count) =>
      collectBad(columns[field]!, count, value => (value instanceof Uint8Array && range === undefined ? checkImage(value) : read(value)))
  }
}

/** Calls `use` for each value in turn, so that only one decoded image is in memory, and returns those that turned out to be malformed. */
async function collectBad(
  values: ArrayLike<Value>,
  count: number,
  use: (value: Value, i: number) => Promise<unknown>
): Promise<BadRecord[]> {
  const bad: BadRecord[] = []
  const pace = createPace('decoding images')
  for (let index = 0; index < count; index++) {
    try {
      await use(values[index] ?? null, index)
    } catch (error) {
      if (!(error instanceof MalformedError)) throw error
      bad.push({ index, reason: `it ${error.message}` })
    }
    if (pace.due()) await pace.rest()
  }
  return bad
}
