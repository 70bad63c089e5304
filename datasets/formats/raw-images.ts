import { sampleSize } from '../splits.ts'
import type { NdArray } from './types.ts'

/** Returns a view of the image at the end of each record, for records of a fixed size. */
export function imagesIn({ buffer, byteOffset, length }: Uint8Array, recordSize: number, shape: number[]): NdArray[] {
  const size = sampleSize(shape)
  const images: NdArray[] = []
  for (let end = recordSize; end <= length; end += recordSize)
    images.push({ data: new Uint8Array(buffer, byteOffset + end - size, size), shape })
  return images
}
