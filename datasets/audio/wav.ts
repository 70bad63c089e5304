// Reads uncompressed and G.711 WAV files, including the 64-bit variant RF64 (EBU Tech 3306).
import { damaged, type Sound, unsupported } from './sound.ts'

const [PCM, FLOAT, A_LAW, MU_LAW, EXTENSIBLE] = [1, 3, 6, 7, 0xfffe]
/** A program that writes to a pipe cannot know the length of the data, and stores 0 or a number of at least this size. */
const UNKNOWN_SIZE = 0x7fff0000
const MAX_EXCESS_BYTES = 64
/** Some programs store the values of 32-bit integers as floats. Anything larger is damage. */
const MAX_FLOAT = 2 ** 31

type ReadSample = (data: DataView, at: number) => number

/** The reader of one sample, by the format's tag and the sample's size in bytes. */
const READERS: Record<string, ReadSample | undefined> = {
  [`${PCM}/1`]: (data, at) => (data.getUint8(at) - 128) / 2 ** 7,
  [`${PCM}/2`]: (data, at) => data.getInt16(at, true) / 2 ** 15,
  [`${PCM}/3`]: (data, at) => (data.getInt16(at + 1, true) * 256 + data.getUint8(at)) / 2 ** 23,
  [`${PCM}/4`]: (data, at) => data.getInt32(at, true) / 2 ** 31,
  [`${FLOAT}/4`]: (data, at) => data.getFloat32(at, true),
  [`${FLOAT}/8`]: (data, at) => data.getFloat64(at, true),
  [`${A_LAW}/1`]: (data, at) => expandALaw(data.getUint8(at)) / 2 ** 15,
  [`${MU_LAW}/1`]: (data, at) => expandMuLaw(data.getUint8(at)) / 2 ** 15
}

/** @throws MalformedError whose message completes a sentence about the record */
export function openWav(file: Buffer): Sound {
  const { format, samples, wrongLength } = findChunks(file)
  const isExtensible = format.readUInt16LE(0) === EXTENSIBLE && format.length >= 26
  const tag = format.readUInt16LE(isExtensible ? 24 : 0)
  const [channels, blockBytes, bits] = [2, 12, 14].map(at => format.readUInt16LE(at))
  if (![PCM, FLOAT, A_LAW, MU_LAW].includes(tag)) throw unsupported(`a compressed WAV file with the codec 0x${tag.toString(16)}`, 'wav')
  const width = Math.ceil(bits / 8)
  const readSample = READERS[`${tag}/${width}`]
  if (readSample === undefined || channels === 0 || blockBytes !== channels * width) {
    throw damaged('WAV', `its header describes ${channels} channels of ${bits} bits in ${blockBytes} bytes`)
  }
  const data = new DataView(samples.buffer, samples.byteOffset, samples.length)
  const length = Math.floor(samples.length / blockBytes)
  for (let at = 0; tag === FLOAT && at < length * blockBytes; at += width) {
    if (!(Math.abs(readSample(data, at)) <= MAX_FLOAT)) throw damaged('WAV', `it contains the value ${readSample(data, at)}`)
  }
  return {
    sampleRate: format.readUInt32LE(4),
    length,
    wrongLength,
    async read(count) {
      const mono = new Float32Array(count)
      for (let i = 0, at = 0; i < count; i++) {
        let sum = 0
        for (let channel = 0; channel < channels; channel++, at += width) sum += readSample(data, at)
        mono[i] = sum / channels
      }
      return mono
    }
  }
}

function findChunks(file: Buffer): { format: Buffer; samples: Buffer; wrongLength: string | undefined } {
  let wrongLength: string | undefined
  let format: Buffer | undefined
  let samples: Buffer | undefined
  let longSize: number | undefined
  for (let at = 12; at + 8 <= file.length;) {
    const name = file.toString('latin1', at, at + 4)
    const rest = file.subarray(at + 8)
    let size = file.readUInt32LE(at + 4)
    if (name === 'ds64' && rest.length >= 16) longSize = Number(rest.readBigUInt64LE(8))
    else if (name === 'fmt ' && Math.min(size, rest.length) >= 16) format = rest.subarray(0, size)
    else if (name === 'data') {
      size = longSize ?? size
      const isComplete = file.readUInt32LE(4) + 8 === file.length
      if (size >= UNKNOWN_SIZE || (size === 0 && !isComplete)) size = rest.length
      // Some programs count the header too. A file that lacks more than that has been cut off.
      const isCutOff = size - rest.length > Math.max(MAX_EXCESS_BYTES, at + 8)
      if (isCutOff) throw damaged('WAV', `it is cut off after ${rest.length} of ${size} bytes of samples`)
      if (size > rest.length) wrongLength = `it has ${rest.length} of ${size} bytes of samples`
      samples = rest.subarray(0, size)
    }
    if (format !== undefined && samples !== undefined) return { format, samples, wrongLength }
    // A zero follows a chunk of odd size, but some programs omit it.
    at += 8 + size + (size % 2 === 1 && !startsChunk(rest, size) ? 1 : 0)
  }
  throw damaged('WAV', `it ends before its ${format === undefined ? 'format' : 'data'} chunk`)
}

function startsChunk(bytes: Buffer, at: number): boolean {
  return /^\w[\w ]{3}$/.test(bytes.toString('latin1', at, at + 4))
}

/** Returns the 16-bit value of a code, as ITU-T G.711 defines it. */
function expandALaw(stored: number): number {
  const code = stored ^ 0x55
  const [exponent, mantissa] = [(code >> 4) & 7, 16 * (code & 15) + 8]
  const magnitude = exponent === 0 ? mantissa : (mantissa + 256) << (exponent - 1)
  return code & 128 ? magnitude : -magnitude
}

function expandMuLaw(stored: number): number {
  const code = ~stored
  const magnitude = ((8 * (code & 15) + 132) << ((code >> 4) & 7)) - 132
  return code & 128 ? -magnitude : magnitude
}
