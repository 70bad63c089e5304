import { contactSheet, toPixels } from './images/contact-sheet.ts'
import type { Dataset } from './types.ts'

const PREVIEW_IMAGES = 48

/**
 * Draws the first training images of a job with seed 1, as the model receives them and with their class names.
 *
 * @returns a PNG file, or undefined if the samples are not images
 */
export async function previewImages(dataset: Dataset, options: { signal?: AbortSignal } = {}): Promise<Uint8Array | undefined> {
  const { name, shape } = dataset.inputs[0]!
  if (shape.length !== 3 || ![1, 3].includes(shape[0]!)) return undefined
  const ids = dataset.train.order(1, 0).subarray(0, PREVIEW_IMAGES)
  const { inputs, labels } = await dataset.train.load(ids, { ...options, training: { seed: 1, epoch: 0 } })
  const caption = (i: number): string => {
    if (labels.data.length !== ids.length) return `sample ${ids[i]}`
    const label = labels.data[i]!
    return dataset.targets ? label.toPrecision(4) : (dataset.classNames?.[label] ?? String(label))
  }
  return await contactSheet(Array.from(ids, (_, i) => ({ pixels: toPixels(inputs[name]!, i, dataset), caption: caption(i) })))
}
