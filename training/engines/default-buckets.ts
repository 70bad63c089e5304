// By default, trainers on GPUs make one bucket for each 25 MiB of parameters: at most 4 with the default engine, and 16 with PyTorch.
// Outside a device group, they apply only while all trainers have chosen the same, so not beside a CPU. On CUDA, the default engine's
// buckets take more memory, so it makes them only if the settings rule out NCCL, or on a node's only GPU in a mesh of several.

/** The least size of a bucket that an engine chooses by itself. It is 25 MiB, like those of PyTorch's DistributedDataParallel. */
export const MIN_BUCKET_FLOATS = (25 * 2 ** 20) / 4

/** The most buckets that each built-in engine chooses. An ONNX model needs a session for each, and waits for the GPU at the end of it. */
export const MAX_DEFAULT_BUCKETS = { onnx: 4, pytorch: 16 }

/** Buckets that are summed tensor by tensor can be small, because those that wait for the network are summed together. */
const TENSOR_BUCKETS = { count: 32, minFloats: 2 ** 18 }
/** A bucket costs about a millisecond of CPU time. A slow pass can afford smaller ones, which hide more of a slow link's time. */
const SMALL_BUCKETS = { everyMs: 30, minFloats: 2 ** 14 }
/** A sum that takes less time than this is not worth hiding behind the backward pass. */
const MIN_SUM_MS = 8

/**
 * Returns the limits for a script with this many parameters, whose forward and backward pass take `passMs`. They change no sum.
 *
 * @param floatsPerMs - the speed of the sums, if it is known
 */
export function tensorBuckets(floats: number, passMs: number, floatsPerMs = 0): typeof TENSOR_BUCKETS {
  // Each layout needs its own native plans, so the sizes are powers of two.
  const roundUp = (size: number) => 2 ** Math.ceil(Math.log2(size))
  const affordable = Math.min(TENSOR_BUCKETS.minFloats, roundUp((floats * SMALL_BUCKETS.everyMs) / Math.max(1, passMs)))
  const worthwhile = Math.min(MIN_BUCKET_FLOATS, roundUp(floatsPerMs * MIN_SUM_MS))
  return { ...TENSOR_BUCKETS, minFloats: Math.max(SMALL_BUCKETS.minFloats, affordable, worthwhile) }
}

/** Returns how many buckets an engine chooses for this many parameters. */
export function defaultBucketCount(engine: keyof typeof MAX_DEFAULT_BUCKETS, floats: number): number {
  return Math.min(MAX_DEFAULT_BUCKETS[engine], Math.floor(floats / MIN_BUCKET_FLOATS) || 1)
}
