/** What the segments before a JPEG file's first scan say about it. */
export interface JpegHeader {
  height: number
  width: number
  components: number
  /** The EXIF orientation. It is 1 if the file has none. */
  orientation: number
  /** The position of the first scan. */
  scan: number
}

const START_OF_SCAN = 0xda
const APP1 = 0xe1
/** The markers from 0xc0 to 0xcf start a frame, except for these. */
const TABLE_MARKERS = [0xc4, 0xc8, 0xcc]
const ORIENTATION_TAG = 0x0112
const END_OF_IMAGE = Buffer.of(0xff, 0xd9)

/** Parses the header of a JPEG file. It returns undefined if the file is not one, or if its segments are irregular. */
export function readJpegHeader(file: Buffer): JpegHeader | undefined {
  if (file[0] !== 0xff || file[1] !== 0xd8) return undefined
  let frame: Pick<JpegHeader, 'height' | 'width' | 'components'> | undefined
  let orientation: number | undefined
  for (let at = 2; at + 4 <= file.length && file[at] === 0xff; at += 2 + file.readUInt16BE(at + 2)) {
    const marker = file[at + 1]!
    if (marker === START_OF_SCAN) return frame && { ...frame, orientation: orientation ?? 1, scan: at }
    const segment = file.subarray(at + 4, at + 2 + file.readUInt16BE(at + 2))
    if (marker === APP1 && segment.toString('latin1', 0, 6) === 'Exif\0\0') orientation ??= readOrientation(segment.subarray(6))
    else if (marker >> 4 === 0xc && !TABLE_MARKERS.includes(marker) && segment.length >= 6)
      frame = { height: segment.readUInt16BE(1), width: segment.readUInt16BE(3), components: segment[5]! }
  }
  return undefined
}

/** Returns whether the image data is followed by the end marker, which a truncated file lacks. */
export function isCompleteJpeg(file: Buffer, { scan }: JpegHeader): boolean {
  return file.lastIndexOf(END_OF_IMAGE) > scan
}

/** Finds the orientation in the first directory of an EXIF block. */
function readOrientation(exif: Buffer): number | undefined {
  if (exif.length < 8) return undefined
  const view = new DataView(exif.buffer, exif.byteOffset, exif.length)
  const little = exif[0] === 0x49
  const directory = view.getUint32(4, little)
  if (directory + 2 > exif.length) return undefined
  const end = Math.min(exif.length, directory + 2 + 12 * view.getUint16(directory, little))
  for (let at = directory + 2; at + 12 <= end; at += 12)
    if (view.getUint16(at, little) === ORIENTATION_TAG) return view.getUint16(at + 8, little)
  return undefined
}
