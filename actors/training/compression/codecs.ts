import { createRng, InvalidParametersError } from '../../../common/index.ts'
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
} from '../../../native/index.ts'

/** Turns floats into fewer words of 32 bits and back. Words lie in float32 arenas; they are bits, not numbers. */
export interface Codec {
  name: string
  /** What it leaves out has to be sent later: the sender keeps p − C(p) and adds it to what it sends next. */
  feedback: boolean
  /** Floats that an encoder keeps for itself from call to call, zeros at first. */
  memory: number
  /** Of the largest floats that are sent, where it is a share. */
  share?: number
  /** Words that n floats become, always as many. */
  words(n: number): number
  encode(from: Float32Array, into: Float32Array, encoding: Encoding): void
  /** into[i] += the i-th float. @returns false, for words that no encoder writes; `into` may then hold some of them */
  decode(from: Float32Array, into: Float32Array): boolean
  /** Bounds what was left out, after an encoding: of one sample, whatever the unit. */
  clip?(residual: Float32Array, encoding: Encoding): void
}

/** What an encoder takes beside the floats. */
export interface Encoding {
  /** Of the rounding of codecs that round at random. */
  seed: number
  /** What a threshold is a multiple of: the samples whose gradients were summed. @default 1 */
  unit?: number | undefined
  memory?: Float32Array | undefined
}

const bytes = (words: Float32Array, length: number) => new Uint8Array(words.buffer, words.byteOffset, length)
const uints = (words: Float32Array, offset: number, length: number) => new Uint32Array(words.buffer, words.byteOffset + 4 * offset, length)

/** Floats on their way between two kernels: so few that they stay in the cache, and whole blocks of int8. */
const between = new Float32Array(32_768)

/** @param each - called with the first float of each piece of `floats`, the piece, and as many floats of scratch */
function byPieces(floats: Float32Array, each: (start: number, piece: Float32Array, scratch: Float32Array) => void): void {
  for (let start = 0; start < floats.length; start += between.length) {
    const piece = floats.subarray(start, start + between.length)
    each(start, piece, between.subarray(0, piece.length))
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

/** Halves end at 65,504, and a sum over samples does not: the largest float is brought to between 2^14 and 2^15. */
const LARGEST = 14

/** Halves of floats divided by a power of two, which stands before them. */
const fp16: Codec = {
  name: 'fp16',
  feedback: false,
  memory: 0,
  words: n => 1 + Math.ceil(n / 2),
  encode(from, into) {
    const most = maxAbs(from)
    const power = most > 0 && most < Infinity ? Math.max(-126, Math.floor(Math.log2(most)) - LARGEST) : 0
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

/** The `share` of largest magnitude, as indices and values. @see Aji & Heafield 2017; Lin et al. 2018 (DGC), arXiv 1712.01887 */
function largest(share: number): Codec {
  const count = (n: number) => Math.min(n, Math.max(1, Math.ceil(share * n)))
  return {
    name: 'top-k',
    feedback: true,
    memory: 0,
    share,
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

/** Stands in the place of the list's length where the words hold a bitmap. */
const BITMAP = 0xffffffff
/** Words of n floats: the list's length, the threshold, and 2 bits a float, which the list fills where it is shorter. */
const thresholdWords = (n: number) => 2 + Math.ceil(n / 16)

/**
 * Writes the floats beyond ±t: as a list of index and sign where that is the shorter, else as a bitmap.
 *
 * @returns how many there are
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

/** Those beyond a threshold, each of which moves by it. @see Strom 2015, Scalable distributed DNN training using commodity GPU cloud computing */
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

/** Steps between two clippings of what is left out, and how many thresholds of it are left. */
const CLIP_EVERY = 5
const CLIP_AT = 5
/** What an adaptive threshold is multiplied by, or divided. */
const ADAPT = 0.5 ** (1 / 20)
/** Shares of the floats sent between which an adaptive threshold stays. */
const LEAST_SHARE = 1e-4
const MOST_SHARE = 1e-2

/**
 * A threshold that every sender adapts: divided by 2^(1/20) while fewer than one in 10,000 floats pass, multiplied by it while more than one
 * in 100 do; every fifth time what is left out is clipped at five thresholds. The rule is DL4J's.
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
      memory[0] = count > MOST_SHARE * from.length ? t / ADAPT : count < LEAST_SHARE * from.length ? t * ADAPT : t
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

/** One bit a float, and the mean of |p| as scale. @see Seide et al. 2014; Karimireddy et al. 2019, arXiv 1901.09847 */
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

/** Levels of {@link qsgd} either side of 0: with them a float is a byte. */
const LEVELS = 127

/** ‖x‖ · sign · level/127, the level rounded at random so that the mean is exact; by blocks of 512. @see Alistarh et al. 2017, arXiv 1610.02132 */
const QSGD_BLOCK = 512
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

/** What may be named as a codec; `top-k` and both of `threshold` take a number behind a colon. */
export const codecNames = ['none', 'fp16', 'bf16', 'int8', 'top-k', 'threshold', 'adaptive-threshold', 'sign', 'qsgd', 'powersgd'] as const

/**
 * The codec that `text` names: `int8`, `top-k:0.001` (the share sent, 0.01 by default), `threshold:0.001`.
 *
 * @throws InvalidParametersError that lists the known ones
 */
export function codecNamed(text: string): Codec {
  const [, name, number] = /^([a-z0-9-]+)(?::([0-9.e-]+))?$/.exec(text) ?? []
  const value = number === undefined ? undefined : Number(number)
  const takes = (from: number, to: number, fallback: number): number => {
    if (value === undefined) return fallback
    if (value > from && value <= to) return value
    throw new InvalidParametersError(`codec '${name}' takes a number above ${from}, at most ${to}, behind its colon, not '${number}'`)
  }
  if (name === 'top-k') return largest(takes(0, 1, 0.01))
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
  throw new InvalidParametersError(`no codec is called '${text.slice(0, 100)}'; choose one of ${codecNames.join(', ')}, such as top-k:0.01`)
}
