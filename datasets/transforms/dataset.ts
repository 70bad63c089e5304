import { createHash } from 'node:crypto'
import { invariant } from '../../common/index.ts'
import { fromBasic } from '../basic-dataset.ts'
import { toPixels } from '../images/contact-sheet.ts'
import type { UriOptions } from '../options.ts'
import { sampleSize } from '../splits.ts'
import type { BasicSplit, Dataset, Split, TrainingPass } from '../types.ts'
import { createImageWriter, scalingOf } from './apply.ts'
import { hasTransformOptions, readTransformOptions, resolveTransform } from './options.ts'
import type { ImageTransform } from './types.ts'

/**
 * Applies the image options to a dataset whose samples are scaled bytes, such as `digits`. Its scaling stays unless an option replaces it.
 * The result has the same URI, so the caller adds the options to it.
 *
 * @returns the dataset itself if there are no image options or its samples are not images
 * @throws InvalidParametersError if an option is invalid
 */
export function withTransforms(dataset: Dataset, options: UriOptions): Dataset {
  const { scaling: original } = dataset
  if (original === undefined || dataset.shape.length !== 3 || !hasTransformOptions(options)) return dataset
  const [channels, height, width] = dataset.shape as [number, number, number]
  const average = original.mean.reduce((a, b) => a + b) / original.mean.length
  const transform = resolveTransform(readTransformOptions(options), {
    ...{ channels, height, width, uniform: true, bgr: false },
    scaling: wanted => (wanted === channels ? original : { ...original, mean: [average] })
  })
  return withTransform(dataset, transform)
}

/** Applies a transform to a dataset whose samples are images of scaled bytes. */
export function withTransform(dataset: Dataset, transform: ImageTransform): Dataset {
  const { scaling: original, ...rest } = dataset
  invariant(original !== undefined, 'the samples are scaled bytes')
  const shape = [transform.channels, transform.height, transform.width]
  const write = createImageWriter(transform)
  const reader = (split: BasicSplit, training?: TrainingPass): BasicSplit => ({
    count: split.count,
    read(ids, into, labels) {
      const data = new Float32Array(ids.length * sampleSize(dataset.shape))
      split.read(ids, data, labels)
      const batch = { data, shape: [ids.length, ...dataset.shape] }
      for (let i = 0; i < ids.length; i++) write(toPixels(batch, i, { scaling: original }), into, i * sampleSize(shape), ids[i]!, training)
    }
  })
  const scaling = scalingOf(transform)
  const digest = createHash('sha256')
    .update(`${dataset.fingerprint.digest} ${JSON.stringify(transform)}`)
    .digest('hex')
  const layout = { ...rest, shape, fingerprint: { ...dataset.fingerprint, shape, digest }, ...(scaling && { scaling }) }
  const view = (training?: TrainingPass): Dataset =>
    fromBasic({ ...layout, train: reader(dataset.train, training), test: reader(dataset.test, training) }, dataset.format)
  const plain = view()
  const split = (name: 'train' | 'test'): Split => ({ ...plain[name], load: (ids, pass) => view(pass?.training)[name].load(ids) })
  const name = plain.inputs[0]!.name
  const preprocessing = { inputs: [{ encoding: 'image', name, fields: ['image'], settings: { field: 'image', exif: true, ...transform } }] }
  return {
    ...plain,
    portable: false,
    preprocessing: { label: { fields: [], settings: null }, ...dataset.preprocessing, ...preprocessing },
    train: split('train'),
    test: split('test')
  }
}
