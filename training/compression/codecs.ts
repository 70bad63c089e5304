import { createRng, InvalidParametersError } from '../../common/index.ts'
import {
  add,
  addScaled,
  decodeBitmap,
  decodeThreshold,
  encodeBitmap,
  encodeThreshold,
  int8Bytes,
  maxAbs,
  packBfloat,
  packHalf,
  packInt8,
  scale,
  scatterAdd,
  sumAbs,
  sumSquares,
  topK,
  unpackBfloat,
  unpackHalf,
  unpackInt8
} from '../../native/index.ts'
import { isPlugin, loadedPlugin } from '../names/plugins.ts'

/** Compresses floats into a payload of 32-bit words and back. A payload is stored in a float32 arena, but holds raw bits. */
export interface Codec {
  name: string
  /** Whether the codec needs error feedback: the sender keeps the residual p − C(p) and adds it to its next update. */
  feedback: boolean
  /** The number of floats of state that an encoder keeps between calls. They start as zeros. */
  memory: number
  /** For top-k, the fraction of the floats that is sent. */
  fraction?: number
  /** The payload size for n floats, in words. It does not depend on the values. */
  words(n: number): number
  encode(from: Float32Array, into: Float32Array, encoding: Encoding): void
  /** Adds the decoded floats to `into`. @returns false if the payload is malformed; `into` may then be partly updated */
  decode(from: Float32Array, into: Float32Array): boolean
  /** Clips the residual after an encoding. The residual is per sample, whatever `unit` is. */
  clip?(residual: Float32Array, encoding: Encoding): void
}

/** The parameters of one call to an encoder. */
export interface Encoding {
  /** The seed for stochastic rounding. */
  seed: number
  /** The number of samples whose gradients were summed. Thresholds are multiplied by it. @default 1 */
  unit?: number | undefined
  memory?: Float32Array | undefined
}

const bytes = (words: Float32Array, length: number) => new Uint8Array(words.buffer, words.byteOffset, length)
const uints = (words: Float32Array, offset: number, length: number) => new Uint32Array(words.buffer, words.byteOffset + 4 * offset, length)

/** A buffer between two kernels. It is small enough to stay in the cache, and holds a whole number of int8 blocks. */
const pieceBuffer = new Float32Array(32_768)

/** Calls `each` for every piece of `floats` with the piece's offset, the piece, and a scratch buffer of the same length. */
function byPieces(floats: Float32Array, each: (start: number, piece: Float32Array, scratch: Float32Array) => void): void {
  for (let start = 0; start < floats.length; start += pieceBuffer.length) {
    const piece = floats.subarray(start, start + pieceBuffer.length)
    each(start, piece, pieceBuffer.subarray(0, piece.length))
  }
}

function cast(
  name: string,
  bytesOf: (n: number) => number,
  pack: (from: Float32Array, into: Uint8Array) => void,
  unpack: (from: Uint8Array, into: Float32Array) => void
): Codec {
  return {
    name,
    feedback: false,
    memory: 0,
    words: n => Math.ceil(bytesOf(n) / 4),
    encode: (from, into) => pack(from, bytes(into, bytesOf(from.length))),
    decode(from, into) {
      byPieces(into, (start, piece, plain) => {
        unpack(bytes(from, bytesOf(start + piece.length)).subarray(bytesOf(start)), plain)
        add(piece, plain)
      })
      return true
    }
  }
}

/** A sum over samples can exceed 65,504, the largest fp16 value, so the largest magnitude is scaled to between 2^14 and 2^15. */
const FP16_EXPONENT = 14

/** The payload is a scale, which is a power of two, followed by the floats divided by that scale in half precision. */
const fp16: Codec = {
  name: 'fp16',
  feedback: false,
  memory: 0,
  words: n => 1 + Math.ceil(n / 2),
  encode(from, into) {
    const most = maxAbs(from)
    const power = most > 0 && most < Infinity ? Math.max(-126, Math.floor(Math.log2(most)) - FP16_EXPONENT) : 0
    into[0] = 2 ** power
    byPieces(from, (start, piece, fitting) => {
      fitting.set(piece)
      scale(fitting, 2 ** -power)
      packHalf(fitting, bytes(into.subarray(1 + start / 2), 2 * piece.length))
    })
  },
  decode(from, into) {
    const unit = from[0]!
    if (!(unit > 0 && unit < Infinity)) return false
    byPieces(into, (start, piece, plain) => {
      unpackHalf(bytes(from.subarray(1 + start / 2), 2 * piece.length), plain)
      addScaled(piece, plain, unit)
    })
    return true
  }
}

const none: Codec = {
  name: 'none',
  feedback: false,
  memory: 0,
  words: n => n,
  encode: (from, into) => into.set(from),
  decode(from, into) {
    add(into, from.subarray(0, into.length))
    return true
  }
}

/** Sends the indices and values of the largest magnitudes. @see Aji & Heafield 2017; Lin et al. 2018 (DGC), arXiv 1712.01887 */
function topKCodec(fraction: number): Codec {
  const count = (n: number) => Math.min(n, Math.max(1, Math.ceil(fraction * n)))
  return {
    name: 'top-k',
    feedback: true,
    memory: 0,
    fraction,
    words: n => 2 * count(n),
    encode(from, into) {
      const k = count(from.length)
      topK(from, uints(into, 0, k), into.subarray(k, 2 * k))
    },
    decode(from, into) {
      const k = count(into.length)
      return scatterAdd(into, uints(from, 0, k), from.subarray(k, 2 * k))
    }
  }
}

/** Replaces the list length if the payload holds a bitmap. */
const BITMAP = 0xffffffff
/** The payload holds the list length, the threshold, and 2 bits per float. A list uses the space of the bitmap if it is shorter. */
const thresholdWords = (n: number) => 2 + Math.ceil(n / 16)

/**
 * Encodes the floats beyond ±t as a list of indices and signs, or as a bitmap if the list would not be shorter.
 *
 * @returns the number of floats beyond ±t
 */
function encodeBeyond(from: Float32Array, t: number, into: Float32Array): number {
  const [head, list] = [uints(into, 0, 1), uints(into, 2, Math.ceil(from.length / 16))]
  into[1] = t
  let count = encodeThreshold(from.slice(), t, list)
  head[0] = count
  if (count === list.length) {
    count = encodeBitmap(from.slice(), t, bytes(into.subarray(2), Math.ceil(from.length / 4)))
    head[0] = BITMAP
  }
  return count
}

function decodeBeyond(from: Float32Array, into: Float32Array): boolean {
  const count = uints(from, 0, 1)[0]!
  const t = from[1]!
  if (count === 0) return true
  if (!(t > 0 && t < Infinity)) return false
  if (count !== BITMAP) return count <= Math.ceil(into.length / 16) && decodeThreshold(uints(from, 2, count), t, into)
  decodeBitmap(bytes(from.subarray(2), Math.ceil(into.length / 4)), t, into)
  return true
}

/**
 * Sends ±t for each float beyond the threshold t.
 *
 * @see Strom 2015, Scalable distributed DNN training using commodity GPU cloud computing
 */
function threshold(t: number): Codec {
  return {
    name: 'threshold',
    feedback: true,
    memory: 0,
    words: thresholdWords,
    encode(from, into, { unit = 1 }) {
      encodeBeyond(from, Math.fround(t * unit), into)
    },
    decode: decodeBeyond
  }
}

/** The residual is clipped every CLIP_EVERY steps, at CLIP_AT times the threshold. */
const CLIP_EVERY = 5
const CLIP_AT = 5
/** An adaptive threshold is multiplied or divided by this factor. */
const ADAPT = 0.5 ** (1 / 20)
/** An adaptive threshold stays unchanged while the fraction of floats sent is between these bounds. */
const MIN_FRACTION = 1e-4
const MAX_FRACTION = 1e-2

/**
 * A threshold codec in which each sender adapts its threshold, as in DL4J. The threshold is divided by 2^(1/20) while fewer than 1 in
 * 10,000 floats pass, and multiplied by 2^(1/20) while more than 1 in 100 do. Every fifth step clips the residual at five times the
 * threshold.
 */
function adaptiveThreshold(initial: number): Codec {
  return {
    name: 'adaptive-threshold',
    feedback: true,
    memory: 2,
    words: thresholdWords,
    encode(from, into, { unit = 1, memory = new Float32Array(2) }) {
      const t = memory[0] === 0 ? Math.fround(initial) : memory[0]!
      const count = encodeBeyond(from, Math.fround(t * unit), into)
      memory[0] = count > MAX_FRACTION * from.length ? t / ADAPT : count < MIN_FRACTION * from.length ? t * ADAPT : t
      memory[1] = (memory[1]! + 1) % CLIP_EVERY
    },
    clip(residual, { memory = new Float32Array(2) }) {
      if (memory[1] !== 0) return
      const most = CLIP_AT * memory[0]!
      for (let i = 0; i < residual.length; i++) residual[i] = Math.max(-most, Math.min(most, residual[i]!))
    },
    decode: decodeBeyond
  }
}

/** Sends one bit per float, and the mean magnitude as the scale. @see Seide et al. 2014; Karimireddy et al. 2019, arXiv 1901.09847 */
const sign: Codec = {
  name: 'sign',
  feedback: true,
  memory: 0,
  words: n => Math.ceil(n / 32) + 1,
  encode(from, into) {
    into[0] = from.length === 0 ? 0 : sumAbs(from) / from.length
    const bits = uints(into, 1, Math.ceil(from.length / 32)).fill(0)
    for (let i = 0; i < from.length; i++) if (from[i]! < 0) bits[i >> 5]! |= 1 << (i & 31)
  },
  decode(from, into) {
    const scale = from[0]!
    const bits = uints(from, 1, Math.ceil(into.length / 32))
    for (let i = 0; i < into.length; i++) into[i] = into[i]! + ((bits[i >> 5]! >>> (i & 31)) & 1 ? -scale : scale)
    return Number.isFinite(scale)
  }
}

/** The number of {@link qsgd} levels on each side of 0, chosen so that a float fits in one byte. */
const LEVELS = 127

const QSGD_BLOCK = 512

/**
 * Encodes each float as ‖x‖ · sign · level/127, where x is its block. The level is rounded stochastically, so the result is unbiased.
 *
 * @see Alistarh et al. 2017, arXiv 1610.02132
 */
const qsgd: Codec = {
  name: 'qsgd',
  feedback: false,
  memory: 0,
  words: n => Math.ceil(n / QSGD_BLOCK) + Math.ceil(n / 4),
  encode(from, into, { seed }) {
    const rng = createRng(seed)
    const blocks = Math.ceil(from.length / QSGD_BLOCK)
    const codes = new Int8Array(into.buffer, into.byteOffset + 4 * blocks, from.length)
    for (let block = 0; block < blocks; block++) {
      const part = from.subarray(block * QSGD_BLOCK, (block + 1) * QSGD_BLOCK)
      const norm = Math.fround(Math.sqrt(sumSquares(part)))
      into[block] = norm
      for (let i = 0; i < part.length; i++) {
        const level = norm === 0 ? 0 : (Math.abs(part[i]!) / norm) * LEVELS
        const rounded = Math.min(LEVELS, Math.floor(level + rng.float()))
        codes[block * QSGD_BLOCK + i] = part[i]! < 0 ? -rounded : rounded
      }
    }
  },
  decode(from, into) {
    const blocks = Math.ceil(into.length / QSGD_BLOCK)
    const codes = new Int8Array(from.buffer, from.byteOffset + 4 * blocks, into.length)
    for (let i = 0; i < into.length; i++) into[i] = into[i]! + (from[Math.floor(i / QSGD_BLOCK)]! * codes[i]!) / LEVELS
    return true
  }
}

/** The valid codec names. `top-k`, `threshold`, `adaptive-threshold` and `powersgd` accept a number after a colon. */
export const codecNames = ['none', 'fp16', 'bf16', 'int8', 'top-k', 'threshold', 'adaptive-threshold', 'sign', 'qsgd', 'powersgd'] as const

/**
 * Parses a codec such as `int8`, `top-k:0.001` (the fraction sent, 0.01 by default) or `threshold:0.001`.
 *
 * @throws InvalidParametersError if the name is unknown or the number is out of range
 */
export function codecNamed(text: string): Codec {
  if (isPlugin(text)) return loadedPlugin('codec', text)
  const [, name, number] = /^([a-z0-9-]+)(?::([0-9.e-]+))?$/.exec(text) ?? []
  const value = number === undefined ? undefined : Number(number)
  const takes = (from: number, to: number, fallback: number): number => {
    if (value === undefined) return fallback
    if (value > from && value <= to) return value
    throw new InvalidParametersError(`codec '${name}' takes a number above ${from} and at most ${to} after the colon, not '${number}'`)
  }
  if (name === 'top-k') return topKCodec(takes(0, 1, 0.01))
  if (name === 'threshold') return threshold(takes(0, 1000, 1e-3))
  if (name === 'adaptive-threshold') return adaptiveThreshold(takes(0, 1000, 1e-4))
  if (value === undefined) {
    if (name === 'none') return none
    if (name === 'fp16') return fp16
    if (name === 'bf16') return cast('bf16', n => 2 * n, packBfloat, unpackBfloat)
    if (name === 'int8') return cast('int8', int8Bytes, packInt8, unpackInt8)
    if (name === 'sign') return sign
    if (name === 'qsgd') return qsgd
  }
  throw new InvalidParametersError(`unknown codec '${text.slice(0, 100)}'; choose one of ${codecNames.join(', ')}, such as top-k:0.01`)
}
