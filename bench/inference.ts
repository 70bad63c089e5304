// `npm run bench -- inference [MODEL [SAMPLES]]`: predicts on one and on two CPU devices, beside a plain Python loop over the same ONNX file
// and the same array. GRADMESH_PYTHON names a Python with onnxruntime. The rate is measured over the last four fifths of the samples, and
// the total time includes starting the node and the workers, or Python.
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { count, table } from '../common/text/index.ts'
import { runPredict } from '../inference/index.ts'
import { buildModel, exportModel, initialise, type ModelName, parameterLayout } from '../models/index.ts'
import { startEmbedded } from '../node/index.ts'
import { findPython, runPython } from '../test/interop/support/programs.ts'

const BATCH = 256
const SHAPE = [1, 28, 28]
const name = (process.argv[2] ?? 'lenet') as ModelName
const samples = Number(process.argv[3] ?? 120_000)

const python = findPython('onnxruntime', 'numpy')
if (python.skip) {
  console.error(python.skip)
  process.exit(2)
}
const folder = mkdtempSync(join(tmpdir(), 'gradmesh-bench-inference-'))
const [model, data, out] = ['model.onnx', 'x.npy', 'scores.npy'].map(file => join(folder, file)) as [string, string, string]

interface Measured {
  /** Samples per second. */
  rate: number
  totalSeconds: number
  /** The CPU time of the computing processes while they compute, per sample. */
  cpuMicroseconds: number
}

async function measurePython(): Promise<Measured> {
  const started = performance.now()
  const { seconds, cpu } = JSON.parse(
    await runPython(python.path, new URL('inference.py', import.meta.url), [model, data, out, String(BATCH)])
  )
  return { rate: samples / seconds, totalSeconds: (performance.now() - started) / 1000, cpuMicroseconds: (1e6 * cpu) / samples }
}

/** Returns the CPU seconds that this process and its workers have used. Linux counts them in hundredths. */
function cpuSeconds(): number {
  const children = readFileSync(`/proc/self/task/${process.pid}/children`, 'utf8').split(' ').filter(Boolean)
  const ticks = ['self', ...children].flatMap(pid => readFileSync(`/proc/${pid}/stat`, 'utf8').split(') ')[1]!.split(' ').slice(11, 15))
  return ticks.reduce((sum, value) => sum + Number(value), 0) / 100
}

async function measureMesh(trainers: number): Promise<Measured> {
  const started = performance.now()
  const node = await startEmbedded({ trainers, device: 'cpu' })
  try {
    let first: { at: number; cpu: number; done: number } | undefined
    let lastCpu: number | undefined
    const onProgress = ({ done }: { done: number }) => {
      // By then every worker has started.
      if (done >= samples / 5) first ??= { at: performance.now(), cpu: cpuSeconds(), done }
      if (done === samples) lastCpu ??= cpuSeconds()
    }
    await runPredict(node, { model, data, out, trainers, batch: BATCH, onProgress })
    const rest = samples - first!.done
    return {
      rate: (1000 * rest) / (performance.now() - first!.at),
      totalSeconds: (performance.now() - started) / 1000,
      cpuMicroseconds: (1e6 * (lastCpu! - first!.cpu)) / rest
    }
  } finally {
    await node.close()
  }
}

try {
  const graph = buildModel(name, { shape: SHAPE, classes: 10 })
  const layout = parameterLayout(graph)
  const parameters = new Float32Array(layout.total)
  initialise(layout, 1, parameters)
  writeFileSync(model, exportModel(graph, layout, parameters))
  const generate = `import numpy, sys; numpy.save(sys.argv[1], numpy.random.default_rng(1).random((${samples}, ${SHAPE}), dtype='f4'))`
  await runPython(python.path, generate, [data])

  const [baseline, one, two] = [await measurePython(), await measureMesh(1), await measureMesh(2)]
  const row = (what: string, { rate, totalSeconds, cpuMicroseconds }: Measured) => [
    what,
    count(rate),
    cpuMicroseconds.toFixed(1),
    totalSeconds.toFixed(1)
  ]
  const rows = [row('Python onnxruntime loop', baseline), row('predict, one device', one), row('predict, two devices', two)]
  console.log(`${name}, ${count(samples)} samples in batches of ${BATCH}`)
  console.log(table(['', 'SAMPLES/S', 'CPU µS/SAMPLE', 'TOTAL SECONDS'], rows).join('\n'))
  console.log(
    `one device: ${(one.rate / baseline.rate).toFixed(2)} times Python; two devices: ${(two.rate / one.rate).toFixed(2)} times one`
  )
} finally {
  rmSync(folder, { recursive: true, force: true })
}
