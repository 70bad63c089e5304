import { InvalidParametersError } from '../../common/index.ts'
import type { Field } from '../formats/types.ts'
import { printable } from '../options.ts'
import type { LabelContext } from './plan-labels.ts'

/** An array is taken for an image only if its height and width are at least this large. */
const MIN_SIDE = 5
const CHANNELS = [1, 3, 4]

/**
 * Decides whether an input array is an image, and in which order its axes are. Images of bytes are scaled and can be transformed, and
 * channels are moved to the front. The option `pixels` overrides the decision.
 *
 * @param channelsFirst - whether the model is known to need images with their channels first
 */
export function markPixels(field: Field, channelsFirst: boolean, context: LabelContext): Field {
  if (field.type !== 'array' || field.pixels !== undefined || field.shape === undefined || field.shape.includes(-1)) return field
  const { shape, elements } = field
  const name = `'${printable(field.name)}'`
  const given = context.options.choice('pixels', ['chw', 'hwc', 'none'])
  if (given === 'none') return field
  if (given !== undefined) {
    if (shape.length === 2 || shape.length === 3) return { ...field, pixels: given }
    throw new InvalidParametersError(`the arrays in ${name} have the shape [${shape.join(', ')}], but an image has two or three axes`)
  }

  const pixels = guessOrder(shape)
  const bytes = elements === 'uint8'
  if (pixels === undefined || (!bytes && pixels === 'chw')) return field
  if (context.isClassic && !(channelsFirst && pixels === 'hwc')) {
    if (bytes) context.note(`the bytes in ${name} are not scaled; if they are images, add --data-option pixels=${pixels} to scale them`)
    return field
  }
  if (context.isClassic) context.imply('pixels', pixels)
  const changes = [...(bytes ? ['their bytes are scaled'] : []), ...(pixels === 'hwc' ? ['their channels are moved to the front'] : [])]
  context.note(`the arrays in ${name} are taken for images, so ${changes.join(' and ')}; --data-option pixels=none prevents that`)
  return { ...field, pixels }
}

function guessOrder(shape: number[]): Field['pixels'] {
  const isPlane = (sides: number[]) => sides.length === 2 && sides.every(side => side >= MIN_SIDE)
  if (isPlane(shape) || (CHANNELS.includes(shape[0]!) && isPlane(shape.slice(1)))) return 'chw'
  return CHANNELS.includes(shape.at(-1)!) && isPlane(shape.slice(0, -1)) ? 'hwc' : undefined
}
