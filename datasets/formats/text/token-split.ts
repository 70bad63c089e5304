import { InvalidParametersError } from '../../../common/index.ts'
import { checkId } from '../../splits.ts'
import type { BasicSplit } from '../../types.ts'

/**
 * Creates a split of token sequences.
 *
 * @param write - writes the `length` + 1 tokens of a sample; the last token is used only as a label
 */
export function tokenSplit(count: number, length: number, write: (id: number, into: Uint16Array) => void): BasicSplit {
  const sample = new Uint16Array(length + 1)
  return {
    count,
    read(ids, into, labels) {
      const n = ids.length * length
      if (into.length < n || labels.length < n) {
        throw new InvalidParametersError(
          `${ids.length} samples of ${length} tokens need space for ${n} floats and labels; ` +
            `the buffers hold ${into.length} and ${labels.length}`
        )
      }
      for (let i = 0; i < ids.length; i++) {
        write(checkId(ids[i]!, count), sample)
        for (let k = 0; k < length; k++) {
          into[i * length + k] = sample[k]!
          labels[i * length + k] = sample[k + 1]!
        }
      }
    }
  }
}
