// Gives valid and invalid arguments to the image kernels, in the module whose path is the first argument. Every array has an allocation of
// exactly its size, so a sanitizer sees each access past its end.
import assert from 'node:assert/strict'
import { createRequire } from 'node:module'
import { createRng } from '../../../common/index.ts'
import { FILTER_UNIT, type Filter, referenceResample } from '../../../native/image.ts'

const kernels = createRequire(import.meta.url)(process.argv[2])
const rng = createRng('image')
const argumentsOf = (filter: Filter) => [filter.starts, filter.counts, filter.weights]

function randomFilter(size: number): Filter {
  const [length, stride] = [1 + rng.int(12), 1 + rng.int(5)]
  const starts = Uint32Array.from({ length }, () => rng.int(size + 1))
  const counts = starts.map(start => rng.int(Math.min(stride, size - start) + 1))
  return { starts, counts, weights: Uint16Array.from({ length: length * stride }, () => rng.int(Math.floor(FILTER_UNIT / stride))) }
}

/** Calls a kernel with one argument changed, which it must either accept or refuse with a RangeError. */
function callWithDamage(kernel: (...args: unknown[]) => void, args: any[]): void {
  const at = rng.int(args.length)
  const number = [0, 1, rng.int(40), 2 ** 31, 2 ** 32 - 1][rng.int(5)]
  const value = args[at]
  const position = typeof value === 'number' ? 0 : rng.int(value.length)
  const changed = typeof value === 'number' ? number : rng.int(2) === 0 ? value.slice(0, position) : value.with(position, number)
  try {
    kernel(...args.with(at, changed))
  } catch (error) {
    if (!(error instanceof RangeError)) throw error
  }
}

for (let round = 0; round < 2000; round++) {
  const [height, width, channels] = [1 + rng.int(20), 1 + rng.int(20), 1 + rng.int(4)]
  const data = new Uint8Array(height * width * channels).map(() => rng.int(256))
  const [rows, columns] = [randomFilter(height), randomFilter(width)]
  const resampled = new Uint8Array(rows.starts.length * columns.starts.length * channels)
  const resampling = [data, width, channels, resampled, ...argumentsOf(rows), ...argumentsOf(columns)]
  kernels.resample(...resampling)
  assert.deepEqual(resampled, referenceResample({ data, height, width, channels }, rows, columns).data)

  const [channel, plane] = [rng.int(channels), new Float32Array(height * width)]
  const lookingUp = [data, channel, channels, new Float32Array(256).map((_, byte) => byte / 2), plane]
  kernels.lookUp(...lookingUp)
  assert(plane.every((value, i) => value === data[i * channels + channel] / 2))

  for (let i = 0; i < 5; i++) {
    callWithDamage(kernels.resample, resampling)
    callWithDamage(kernels.lookUp, lookingUp)
  }
}
console.log('the image kernels computed 2000 valid cases each, and survived 10000 damaged ones')
