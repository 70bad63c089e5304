import { sampleSize } from './splits.ts'
import type { BasicDataset, BasicSplit, Dataset, Split, TensorSpec } from './types.ts'

/** The name of a dataset's input if it has only one and the user did not name it. */
export const DEFAULT_INPUT = 'data'

/** Adds named tensors and asynchronous loading to a dataset whose samples are available without waiting. */
export function fromBasic(basic: BasicDataset, format: string): Dataset {
  const { shape, positions, targets } = basic
  const labels: TensorSpec = { name: 'labels', type: targets ? 'float32' : 'int32', shape: positions === undefined ? [] : [positions] }
  const withLoad = ({ count, read }: BasicSplit): Split => ({
    count,
    read,
    async load(ids) {
      const data = new Float32Array(ids.length * sampleSize(shape))
      const values = new Int32Array(ids.length * (positions ?? 1))
      read(ids, data, values)
      return {
        count: ids.length,
        ids: Uint32Array.from(ids),
        inputs: { [DEFAULT_INPUT]: { data, shape: [ids.length, ...shape] } },
        labels: { data: targets ? new Float32Array(values.buffer) : values, shape: [ids.length, ...labels.shape] }
      }
    }
  })
  return {
    ...basic,
    format,
    inputs: [{ name: DEFAULT_INPUT, type: 'float32', shape }],
    labels,
    portable: true,
    train: withLoad(basic.train),
    test: withLoad(basic.test),
    matches: async digest => digest === basic.fingerprint.digest,
    close: async () => await basic.close?.()
  }
}
