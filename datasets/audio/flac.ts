// Reads FLAC files (RFC 9639) with libFLAC. This file finds the frames and verifies their checksums, because the decoder's package would
// skip a damaged frame, and would decode all of a file even if only its beginning is needed.
import { importOptional } from '../optional.ts'
import { createPace } from '../pace.ts'
import { damaged, type Sound, unsupported } from './sound.ts'

/** The size of the marker `fLaC` and the block STREAMINFO. */
const HEADER_BYTES = 42
const LAST_BLOCK = 0x80
/** The decoder handles these sample sizes, and frames of up to this size. */
const SAMPLE_BITS = [8, 16, 24, 32]
const MAX_FRAME_BYTES = 8 * 65_535
/** This bounds the memory for a file of tiny frames. It is over three hours of a usual file. */
const MAX_FRAMES = 2 ** 17
const TRAILING_TAG = /^(TAG|APETAGEX|ID3)/

const CRC_8 = crcTable(8, 0x07)
const CRC_16 = crcTable(16, 0x8005)

interface FrameHeader {
  samples: number
  /** The number of the frame, or of its first sample. */
  number: number
  /** The number that the following frame must have. */
  next: number
  /** The codes that are the same in all frames of a file: the kind of numbering, the sample rate and the sample size. */
  traits: number
}

interface Frame {
  bytes: Buffer
  samples: number
}

/** @throws MalformedError whose message completes a sentence about the record */
export function openFlac(file: Buffer): Sound {
  if (file.length < HEADER_BYTES || (file.readUInt32BE(4) & 0x7fffffff) !== 34) throw damaged('FLAC', 'it has no complete header')
  const fields = file.readUInt32BE(18)
  const [sampleRate, channels, bits] = [fields >>> 12, ((fields >> 9) & 7) + 1, ((fields >> 4) & 31) + 1]
  // It is 0 if the encoder wrote to a pipe.
  const declared = (fields & 15) * 2 ** 32 + file.readUInt32BE(22)
  const frames = findFrames(file, endOfMetadata(file))
  const length = frames.reduce((sum, frame) => sum + frame.samples, 0)
  // The pieces that ffmpeg cuts may state the length of the whole recording.
  const wrongLength = declared !== 0 && declared !== length ? `it has ${length} samples instead of ${declared}` : undefined
  if (!SAMPLE_BITS.includes(bits)) throw unsupported(`a FLAC file with ${bits} bits per sample`, 'flac')
  if (frames.some(frame => frame.bytes.length > MAX_FRAME_BYTES)) throw unsupported('a FLAC file with very large frames', 'flac')
  const header = Uint8Array.from(file.subarray(0, HEADER_BYTES)).fill(LAST_BLOCK, 4, 5)
  return { sampleRate, length, wrongLength, read: count => decode(header, frames, { channels, bits }, count) }
}

async function decode(
  header: Uint8Array,
  frames: Frame[],
  { channels, bits }: { channels: number; bits: number },
  count: number
): Promise<Float32Array> {
  const { FLACDecoder } = await importOptional('@wasm-audio-decoders/flac', 'reading FLAC files', () => import('@wasm-audio-decoders/flac'))
  // Each file gets its own decoder, because one keeps the state of its stream. The garbage collector frees its memory.
  const decoder = new FLACDecoder()
  await decoder.ready
  clearOutputPointer(decoder)
  const decodeFrame = async (bytes: Uint8Array) => {
    try {
      return await decoder.decodeFrames([bytes])
    } catch (error) {
      throw damaged('FLAC', (error as Error).message)
    }
  }
  await decodeFrame(header)
  // The decoder divides by the largest value, whereas other programs divide by the next power of two.
  const scale = (1 - 2 ** (1 - bits)) / channels
  const mono = new Float32Array(count)
  const pace = createPace('decoding a FLAC file')
  for (let frame = 0, start = 0; start < count; start += frames[frame++].samples) {
    const { channelData, samplesDecoded, bitDepth, errors } = await decodeFrame(frames[frame].bytes)
    if (errors.length > 0 || samplesDecoded !== frames[frame].samples || channelData.length !== channels || bitDepth !== bits) {
      throw damaged('FLAC', `frame ${frame + 1} cannot be decoded as its header describes it`)
    }
    const used = Math.min(samplesDecoded, count - start)
    for (const channel of channelData) for (let i = 0; i < used; i++) mono[start + i] += scale * channel[i]
    if (pace.due()) await pace.rest()
  }
  return mono
}

/**
 * The package frees its output after every call, also after the header, which gives none. It never initializes that pointer, so this would
 * corrupt its heap, and files with small frames would crash it.
 */
function clearOutputPointer(decoder: object): void {
  const pointer = (decoder as { _decoder?: { _outputBufferPtr?: { buf: Uint32Array } } })._decoder?._outputBufferPtr
  pointer?.buf.fill(0)
}

function endOfMetadata(file: Buffer): number {
  for (let at = 4; at + 4 <= file.length;) {
    const end = at + 4 + file.readUIntBE(at + 1, 3)
    if (file[at] & LAST_BLOCK && end <= file.length) return end
    at = end
  }
  throw damaged('FLAC', 'it ends within its metadata')
}

function findFrames(file: Buffer, first: number): Frame[] {
  const frames: Frame[] = []
  let header = readFrameHeader(file, first)
  for (let start = first; !endsStream(file, start);) {
    if (frames.length === MAX_FRAMES) throw unsupported(`a FLAC file with more than ${MAX_FRAMES} frames`, 'flac')
    const end = header && endOfFrame(file, start, header)
    if (end === undefined) throw damaged('FLAC', `frame ${frames.length + 1} is cut off or has a wrong checksum`)
    const { samples, number, next } = header!
    frames.push({ bytes: file.subarray(start, end), samples })
    header = readFrameHeader(file, end)
    // Encoders from before 2007 number frames of varying size by their first sample, without saying so.
    if (header !== undefined && header.number !== next && header.number !== number + samples)
      throw damaged('FLAC', `frame ${frames.length + 1} is missing`)
    start = end
  }
  return frames
}

/** A frame does not state its size. It ends with its own checksum, which makes the running checksum 0, and the next frame follows. */
function endOfFrame(file: Buffer, start: number, { traits }: FrameHeader): number | undefined {
  for (let at = start, crc = 0; at < file.length;) {
    crc = ((crc << 8) & 0xffff) ^ CRC_16[(crc >> 8) ^ file[at++]]
    if (crc === 0 && (readFrameHeader(file, at)?.traits === traits || endsStream(file, at))) return at
  }
  return undefined
}

function endsStream(file: Buffer, at: number): boolean {
  return at === file.length || (file[at] !== 0 && TRAILING_TAG.test(file.toString('latin1', at, at + 8)))
}

/** Returns undefined if no valid header is at this position. */
function readFrameHeader(file: Buffer, start: number): FrameHeader | undefined {
  if (file[start] !== 0xff || file[start + 1] >> 1 !== 0x7c) return undefined
  const [sizeCode, rateCode] = [file[start + 2] >> 4, file[start + 2] & 15]
  // The number is coded like a character in UTF-8.
  const leadingOnes = Math.clz32(~file[start + 4] << 24)
  const sizeAt = start + 4 + Math.max(1, leadingOnes)
  const sizeBytes = sizeCode === 6 || sizeCode === 7 ? sizeCode - 5 : 0
  const end = sizeAt + sizeBytes + (rateCode < 12 ? 0 : rateCode === 12 ? 1 : 2) + 1
  if (sizeCode === 0 || leadingOnes > 7 || end > file.length) return undefined
  if (file.subarray(start, end).reduce((crc, byte) => CRC_8[crc ^ byte], 0) !== 0) return undefined
  const number = file.subarray(start + 5, sizeAt).reduce((sum, byte) => 64 * sum + (byte & 63), file[start + 4] & (127 >> leadingOnes))
  const usualSize = sizeCode === 1 ? 192 : (sizeCode < 6 ? 144 : 1) << sizeCode
  const samples = sizeBytes > 0 ? file.readUIntBE(sizeAt, sizeBytes) + 1 : usualSize
  const countsSamples = (file[start + 1] & 1) === 1
  return { samples, number, next: number + (countsSamples ? samples : 1), traits: file.readUInt32BE(start) & 0x00010f0f }
}

function crcTable(bits: number, polynomial: number): Uint16Array {
  return new Uint16Array(256).map((_, byte) => {
    let crc = byte << (bits - 8)
    for (let i = 0; i < 8; i++) crc = ((crc << 1) ^ (crc >> (bits - 1) ? polynomial : 0)) & (2 ** bits - 1)
    return crc
  })
}
