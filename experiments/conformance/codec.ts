import type { Codec } from '../../training/index.ts'
import { Guard, guardedCodec } from '../../training/plugins/index.ts'
import { normalFloats } from './quadratic.ts'

const LENGTHS = [1, 7, 1000]
/** The number of floats on each side of an array that must stay unchanged. Arrays are parts of an arena, and rarely start at its start. */
const MARGIN = 8
const MARKER = 12_345
/** A codec without error feedback may round at random, so its error is measured on the mean of this many encodings. */
const SEEDS = 64
const MAX_MEAN_ERROR = 0.5

const norm = (x: Float32Array) => Math.hypot(...x)
const isSame = (a: Float32Array, b: Float32Array) => a.every((x, i) => x === b[i])

/**
 * Checks that a codec stays within its arrays, gives the same result for the same seed, adds to the array that it decodes into, survives
 * zeros and damaged payloads, and either reproduces its input on average or asks for error feedback.
 *
 * @throws InvalidParametersError that describes the first violation
 */
export function checkCodec(given: Codec): void {
  const guard = new Guard('the codec')
  const codec = guardedCodec(guard, given)

  /** Calls `write` with a copy of `values` in the middle of a larger buffer. */
  function within(values: Float32Array, method: string, write: (array: Float32Array) => void): Float32Array {
    const buffer = new Float32Array(values.length + 2 * MARGIN).fill(MARKER)
    const array = buffer.subarray(MARGIN, MARGIN + values.length)
    array.set(values)
    write(array)
    if ([...buffer.subarray(0, MARGIN), ...buffer.subarray(-MARGIN)].some(x => x !== MARKER)) {
      guard.fail(`writes outside of 'into' in ${method}(); a view of into.buffer must start at into.byteOffset`)
    }
    return array
  }

  /** @param stale - the value that the payload holds from an earlier step */
  function roundTrip(input: Float32Array, { seed = 1, stale = 0, start = 0 } = {}): Float32Array {
    const from = input.slice()
    const encoding = { seed, unit: 1, memory: new Float32Array(codec.memory) }
    const payload = within(new Float32Array(codec.words(input.length)).fill(stale), 'encode', into => codec.encode(from, into, encoding))
    if (!isSame(from, input)) guard.fail("changes 'from' in encode()")
    return within(new Float32Array(input.length).fill(start), 'decode', into => {
      if (!codec.decode(payload, into)) guard.fail(`rejects its own payload for ${input.length} floats`)
    })
  }

  for (const length of LENGTHS) {
    const input = normalFloats(length, 'input')
    const output = roundTrip(input)
    if (!output.every(Number.isFinite)) guard.fail(`decodes ${length} finite floats to a value that is not finite`)
    if (!isSame(output, roundTrip(input))) guard.fail('gives different results for the same seed; use createRng(encoding.seed)')
    if (!isSame(output, roundTrip(input, { stale: -Math.PI }))) guard.fail("depends on what 'into' held before encode(); clear it first")
    if (!roundTrip(input, { start: 1 }).every((x, i) => Math.abs(x - 1 - output[i]!) < 1e-3)) guard.fail("must add to 'into' in decode()")
    if (norm(roundTrip(new Float32Array(length))) !== 0) guard.fail('does not decode zeros to zeros')
    // A payload comes from a peer, so the codec may reject it but must not throw.
    within(new Float32Array(length), 'decode', into => codec.decode(normalFloats(codec.words(length), 'damaged'), into))
  }

  const input = normalFloats(LENGTHS.at(-1)!, 'input')
  const mean = new Float32Array(input.length)
  for (let seed = 0; seed < SEEDS; seed++) for (const [i, x] of roundTrip(input, { seed }).entries()) mean[i]! += x / SEEDS
  const error = norm(mean.map((x, i) => x - input[i]!)) / norm(input)
  if (!(error < 1)) guard.fail('decodes to something that is no closer to its input than zeros are')
  if (!codec.feedback && error > MAX_MEAN_ERROR)
    guard.fail(`loses ${Math.round(100 * error)} % of its input on average; set 'feedback: true'`)
}
