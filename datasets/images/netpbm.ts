import { MalformedError } from '../../common/index.ts'
import { checkSize, type DecodedImage } from './pixels.ts'

const [HASH, ZERO, NINE, SPACE] = [0x23, 0x30, 0x39, 0x20]

/** Returns whether the file starts like a PBM, PGM or PPM file. */
export function isNetpbm(file: Buffer): boolean {
  return /^P[1-6][\s#]/.test(file.toString('latin1', 0, 3))
}

/**
 * Decodes a PBM, PGM or PPM file, in binary or text form. Values are scaled from the file's maximum to 8 or 16 bits.
 *
 * @throws MalformedError whose message completes a sentence about the file
 */
export function decodeNetpbm(file: Buffer): DecodedImage {
  const kind = file[1]! - ZERO
  const bitmap = kind % 3 === 1
  const channels = kind % 3 === 0 ? 3 : 1
  let at = 2
  const nextNumber = (maxDigits = 10): number => {
    for (let comment = false; at < file.length && (comment || file[at]! <= SPACE || file[at] === HASH); at++)
      comment = file[at] === HASH || (comment && file[at] !== 0x0a && file[at] !== 0x0d)
    const first = at
    let value = 0
    for (; at - first < maxDigits && file[at]! >= ZERO && file[at]! <= NINE; at++) value = 10 * value + file[at]! - ZERO
    if (at === first) throw new MalformedError(`is a truncated or damaged Netpbm file: there is no number at byte ${at}`)
    return value
  }
  const [width, height, max] = [nextNumber(), nextNumber(), bitmap ? 1 : nextNumber()]
  checkSize(width, height)
  if (max < 1 || max > 65535) throw new MalformedError(`declares a maximum value of ${max}, which is not from 1 to 65535`)

  const count = height * width * channels
  const start = at + 1
  const wide = max > 255
  const rowBytes = kind === 4 ? Math.ceil(width / 8) : width * channels * (wide && kind > 3 ? 2 : 1)
  if (start + height * rowBytes > file.length) throw new MalformedError('is a truncated Netpbm file')
  const valueAt = (i: number): number => {
    if (kind <= 3) return nextNumber(bitmap ? 1 : undefined)
    if (bitmap) return (file[start + Math.floor(i / width) * rowBytes + ((i % width) >> 3)]! >> (7 - ((i % width) & 7))) & 1
    return wide ? file.readUInt16BE(start + 2 * i) : file[start + i]!
  }
  const data = wide ? new Float32Array(count) : new Uint8Array(count)
  for (let i = 0; i < count; i++) {
    const value = valueAt(i)
    if (value > max) throw new MalformedError(`has the value ${value}, which exceeds its declared maximum of ${max}`)
    data[i] = Math.round(((bitmap ? 1 - value : value) * (wide ? 65535 : 255)) / max)
  }
  return { data, height, width, channels, ...(wide && { wide: 'integer' }) }
}
