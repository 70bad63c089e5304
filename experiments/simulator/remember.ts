import { type BasicSplit, type Dataset, fromBasic } from '../../datasets/index.ts'

/** The cache limit per split, which is 512 MiB. */
const MAX_FLOATS = 2 ** 27

/**
 * Wraps a dataset with an in-memory cache of its samples, up to a size limit. Simulated runs read the same samples many times, and
 * generating or decoding them would take longer than training on them.
 */
export function rememberSamples(dataset: Dataset): Dataset {
  // Any other dataset may have several inputs, varying shapes or random transforms.
  if (!dataset.portable || dataset.positions !== undefined) return dataset
  const size = dataset.shape.reduce((a, b) => a * b, 1)
  return fromBasic({ ...dataset, train: remember(dataset.train, size), test: remember(dataset.test, size) }, dataset.format)
}

function remember(split: BasicSplit, size: number): BasicSplit {
  const kept = Math.min(split.count, Math.floor(MAX_FLOATS / size))
  const data = new Float32Array(kept * size)
  const labels = new Int32Array(kept)
  const known = new Uint8Array(kept)
  const label = new Int32Array(1)
  return {
    count: split.count,
    read(ids, into, labelsInto) {
      for (let i = 0; i < ids.length; i++) {
        const id = ids[i]!
        if (known[id] === 1) {
          into.set(data.subarray(id * size, (id + 1) * size), i * size)
          labelsInto[i] = labels[id]!
          continue
        }
        const target = into.subarray(i * size, (i + 1) * size)
        split.read([id], target, label)
        labelsInto[i] = label[0]!
        if (id >= kept) continue
        known[id] = 1
        data.set(target, id * size)
        labels[id] = label[0]!
      }
    }
  }
}
