import { checksum } from './checksum.ts'
import * as codecs from './codecs.ts'
import { add, addScaled, average, blend, combine, dot, maxAbs, scale, sumAbs, sumSquares } from './elementwise.ts'
import type { Kernels } from './kernels.ts'
import * as sparse from './sparse.ts'
import * as updates from './updates.ts'

/** The reference implementation of the kernels. The addon must match it bit for bit, and it is the fallback if there is no addon. */
export const referenceKernels: Kernels = {
  ...{ add, addScaled, average, blend, combine, dot, maxAbs, scale, sumAbs, sumSquares, checksum },
  ...codecs,
  ...sparse,
  ...updates
}
