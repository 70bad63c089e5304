// The inner loops of reading Parquet run in C++ if the addon is available. Otherwise these slower versions give the same results.
import { snappyUncompress } from 'hyparquet'
import { type ParquetKernels, parquetKernels } from '../../../native/index.ts'

export function kernels(): ParquetKernels {
  return parquetKernels() ?? referenceKernels
}

export const referenceKernels: ParquetKernels = {
  decompressSnappy(input, output) {
    try {
      snappyUncompress(input, output)
      return true
    } catch {
      // The caller reports the invalid block.
      return false
    }
  },

  decodeHybrid(input, width, skip, output, dictionary) {
    if (width > 31) return false
    const readBits = (first: number): number => {
      let word = 0
      for (let byte = Math.ceil((first + width) / 8) - 1; byte >= Math.floor(first / 8); byte--) word = word * 256 + input[byte]
      return Math.floor(word / (1 << (first % 8))) & ~(-1 << width)
    }
    for (let offset = 0, filled = 0, toSkip = skip; filled < output.length;) {
      let header = 0
      for (let shift = 0, byte = 128; byte > 127; shift += 7) {
        if (offset >= input.length || shift >= 35) return false
        byte = input[offset++]
        header += (byte & 127) * 2 ** shift
      }
      const [isPacked, length] = [header % 2 === 1, Math.floor(header / 2)]
      const count = isPacked ? length * 8 : length
      const size = isPacked ? length * width : Math.ceil(width / 8)
      const skipped = Math.min(toSkip, count)
      const taken = Math.min(count - skipped, output.length - filled)
      if (offset + (isPacked ? ((skipped + taken) * width) / 8 : size) > input.length) return false
      const repeated = isPacked ? 0 : readBits(offset * 8)
      for (let i = 0; i < taken; i++) {
        const value = isPacked ? readBits(offset * 8 + (skipped + i) * width) : repeated
        if (dictionary && value >= dictionary.length) return false
        output[filled++] = dictionary ? dictionary[value] : value
      }
      offset += size
      toSkip -= skipped
    }
    return true
  }
}
