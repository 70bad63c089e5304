/** The table of readers, which convert graph nodes to layers. It has one entry per operator. */

import { arithmetic } from './arithmetic.ts'
import { kernels } from './kernels.ts'
import { movement } from './movement.ts'
import type { Read } from './node-reader.ts'

export const readers: Record<string, Read> = { ...kernels, ...arithmetic, ...movement }
