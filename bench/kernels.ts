/**
 * Measures each kernel in GB/s at every SIMD level that this machine supports. It also measures the memory bandwidth of copying and adding,
 * and each kernel's rate on arrays that fit in the cache.
 *
 *   node bench/kernels.ts [--floats 16777216] [--repeats 9] [--levels avx512,typescript] [--only sgd,adam] [--json]
 *
 * Bytes are those that a kernel must read and write, excluding cache lines fetched before a write. A GB is 10⁹ bytes, and values are
 * medians. A kernel's roof is the lower of a baseline's bandwidth, measured alternately with the kernel, and its own in-cache rate, which
 * only arithmetic limits. The baseline is the fastest of the three. For a kernel that only reads, it is the C library's read rate, because
 * writes take a different path to memory. The last column is the roof divided by the rate; the target for memory-bound kernels is at most
 * 1.5.
 */
import { cpus } from 'node:os'
import { parseArgs } from 'node:util'
import { createRng } from '../common/index.ts'
import { int8Bytes, type Kernels, kernelLevels, type Level, SGD_FORMS } from '../native/index.ts'

const { values } = parseArgs({
  options: {
    floats: { type: 'string', default: String(2 ** 24) },
    repeats: { type: 'string', default: '9' },
    levels: { type: 'string' },
    only: { type: 'string' },
    json: { type: 'boolean', default: false }
  }
})
const n = Math.max(4096, Math.floor(Number(values.floats) / 4096) * 4096)
const repeats = Math.max(1, Number(values.repeats))
const only = values.only?.split(',')

interface Row {
  level: string
  kernel: string
  ms: number
  gigabytesASecond: number
  /** The rate on arrays that fit in the cache. */
  inCache: number
  bound: 'memory' | 'arithmetic'
  timesRoof: number
}

type Baseline = [bytes: number, run: () => void]

/** The length of arrays that fit in a core's caches, in floats. */
const CACHED = 32_768

// The learning rates and factors are chosen so that the values have a similar magnitude after a thousand calls.
const scalars = {
  sgd: Float32Array.of(1e-3, 1e-4, 0, 1e-6, 0.9, 1.9),
  adagrad: Float32Array.of(1e-3, 1e-4, 0, 1e-6, 1e-8),
  adadelta: Float32Array.of(1e-3, 1e-4, 0, 1e-6, 1e-6, 0.9, 0.1),
  rmsprop: Float32Array.of(1e-3, 1e-4, 0, 1e-6, 1e-8, 0.9, 0.1, 0.9),
  adam: Float32Array.of(1e-3, 0, 0, 1e-6, 1e-8, 0.9, 0.1, 0.999, 0.001, 1, 1),
  lamb: Float32Array.of(1e-3, 0, 0, 1e-6, 1e-8, 0.9, 0.1, 0.999, 0.001, 1, 1, 1e-4)
}

type Case = [bytes: number, run: (kernels: Kernels) => void]

/** Kernels that write almost nothing. */
const READERS = ['sumSquares', 'sumAbs', 'maxAbs', 'dot', 'topK of 0.1 %', 'encodeThreshold', 'checksum']

/** For each kernel, the bytes moved per float and a call on arrays of n floats. */
function casesOf(n: number): Record<string, Case> {
  const rng = createRng(1)
  const draw = (scale: number) => {
    // One random block is repeated, because generating all values would take longer than the benchmark.
    const piece = Float32Array.from({ length: 4096 }, () => rng.normal() * scale)
    const all = new Float32Array(n)
    for (let at = 0; at < n; at += piece.length) all.set(piece, at)
    return all
  }
  const [w, g, m] = [draw(1), draw(0.1), draw(0.1)]
  const [v, u] = [draw(0.1).map(Math.abs), draw(0.1).map(Math.abs)]
  const halves = new Uint8Array(2 * n)
  const codes = new Uint8Array(int8Bytes(n))
  const bitmap = new Uint8Array(n / 4)
  const k = Math.floor(n / 1000)
  const [indices, picked, words] = [new Uint32Array(k), new Float32Array(k), new Uint32Array(n)]
  return {
    add: [12, x => x.add(m, g)],
    addScaled: [12, x => x.addScaled(m, g, 1e-9)],
    blend: [12, x => x.blend(m, g, 1e-9)],
    combine: [12, x => x.combine(m, g, 1, 1e-9)],
    'average of 3': [16, x => x.average(m, [g, g, m])],
    sumSquares: [4, x => x.sumSquares(g)],
    sumAbs: [4, x => x.sumAbs(g)],
    maxAbs: [4, x => x.maxAbs(g)],
    dot: [8, x => x.dot(g, w)],
    packHalf: [6, x => x.packHalf(g, halves)],
    unpackHalf: [6, x => x.unpackHalf(halves, m)],
    packBfloat: [6, x => x.packBfloat(g, halves)],
    unpackBfloat: [6, x => x.unpackBfloat(halves, m)],
    packInt8: [5, x => x.packInt8(g, codes)],
    unpackInt8: [5, x => x.unpackInt8(codes, m)],
    'topK of 0.1 %': [4, x => x.topK(g, indices, picked)],
    encodeThreshold: [4, x => x.encodeThreshold(w, 1e9, words)],
    encodeBitmap: [8.25, x => x.encodeBitmap(w, 1e9, bitmap)],
    decodeBitmap: [8.25, x => x.decodeBitmap(bitmap, 1e-9, m)],
    checksum: [4, x => x.checksum(new Uint8Array(g.buffer))],
    'sgd plain': [12, x => x.sgd(0, w, g, undefined, scalars.sgd)],
    ...Object.fromEntries(
      SGD_FORMS.slice(1).map((form, i): [string, Case] => [`sgd ${form}`, [20, x => x.sgd(i + 1, w, g, m, scalars.sgd)]])
    ),
    adagrad: [20, x => x.adagrad(w, g, v, scalars.adagrad)],
    adadelta: [28, x => x.adadelta(w, g, v, u, scalars.adadelta)],
    rmsprop: [28, x => x.rmsprop(w, g, v, m, scalars.rmsprop)],
    adam: [28, x => x.adam(w, g, m, v, scalars.adam)],
    lambMoments: [24, x => x.lambMoments(w, g, m, v, scalars.lamb)],
    lambApply: [16, x => x.lambApply(w, m, v, scalars.lamb)]
  }
}

/** Returns the median time per call of each function, in milliseconds. The functions alternate, with `calls` calls per turn. */
function medians(runs: (() => void)[], calls = 1): number[] {
  for (const run of runs) run()
  const turns = Array.from({ length: repeats }, () =>
    runs.map(run => {
      const start = performance.now()
      for (let i = 0; i < calls; i++) run()
      return (performance.now() - start) / calls
    })
  )
  return runs.map((_, i) => turns.map(times => times[i]!).sort((a, b) => a - b)[repeats >> 1]!)
}

const rate = (bytes: number, ms: number, floats = n) => (bytes * floats) / ms / 1e6
const levels = kernelLevels().filter(([level]) => values.levels?.split(',').includes(level) ?? true)
const best = kernelLevels()[0]![1]
const cases = casesOf(n)
const cached = casesOf(CACHED)
const [from, into] = [new Float32Array(n).fill(1), new Float32Array(n).fill(1)]
const reading: Baseline = [4, () => Buffer.from(from.buffer).indexOf(1)]
const yardsticks: Record<string, Baseline> = {
  'copy (memcpy)': [8, () => into.set(from)],
  'read (memchr)': reading,
  'add (a += b)': [12, () => best.add(into, from)]
}
const bandwidths = Object.fromEntries(Object.entries(yardsticks).map(([name, [bytes, run]]) => [name, rate(bytes, medians([run])[0]!)]))
const fastest = yardsticks[Object.keys(bandwidths).reduce((a, b) => (bandwidths[a]! > bandwidths[b]! ? a : b))]!

const rows: Row[] = []
for (const [level, kernels] of levels as [Level, Kernels][]) {
  for (const [kernel, [bytes, run]] of Object.entries(cases)) {
    if (only !== undefined && !only.some(name => kernel.startsWith(name))) continue
    const [baselineBytes, baseline] = READERS.includes(kernel) ? reading : fastest
    // The two alternate, because the bandwidth available to a virtual machine can change by half within a minute.
    const [ms, baselineMs] = medians([() => run(kernels), baseline]) as [number, number]
    const [gigabytesASecond, bandwidth] = [rate(bytes, ms), rate(baselineBytes, baselineMs)]
    const inCache = rate(bytes, medians([() => cached[kernel]![1](kernels)], 50)[0]!, CACHED)
    const roof = Math.min(bandwidth, inCache)
    const bound = inCache < bandwidth ? 'arithmetic' : 'memory'
    rows.push({ level, kernel, ms, gigabytesASecond, inCache, bound, timesRoof: roof / gigabytesASecond })
  }
}

if (values.json) {
  console.log(JSON.stringify({ floats: n, repeats, processor: cpus()[0]?.model, yardsticks: bandwidths, rows }, null, 2))
} else {
  console.log(`${n} floats, ${cpus()[0]?.model}, ${process.version}, median of ${repeats}`)
  for (const [name, gigabytes] of Object.entries(bandwidths)) console.log(`  ${name.padEnd(20)} ${gigabytes.toFixed(1).padStart(6)} GB/s`)
  for (const { level, kernel, ms, gigabytesASecond, inCache, bound, timesRoof } of rows) {
    const columns = [
      ms.toFixed(2).padStart(9),
      gigabytesASecond.toFixed(1).padStart(6),
      inCache.toFixed(1).padStart(6),
      timesRoof.toFixed(2).padStart(6)
    ]
    console.log(
      `${level.padEnd(11)} ${kernel.padEnd(22)} ${columns[0]} ms ${columns[1]} GB/s  in cache ${columns[2]}  ${columns[3]}× its roof (${bound})`
    )
  }
}
