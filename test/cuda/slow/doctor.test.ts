// The stand-in's kernels compute nothing, so the default engine must be found wrong. PyTorch's trainers compute on the CPU, and are right.
import t from 'tap'
import type { Finding } from '../../../cli/doctor/index.ts'
import { findPython } from '../../interop/support/programs.ts'
import { StandInGpus, skip } from '../stand-in.ts'

const python = findPython('torch', 'transformers', 'accelerate')
t.setTimeout(1_200_000)

t.test(
  'mesh doctor compares and times all GPUs together, with both engines',
  { skip: skip || python.skip, timeout: 1_200_000 },
  async t => {
    const gpus = new StandInGpus(t.testdir(), { count: 2 })
    const findings = await gpus.call<Finding[]>(new URL('./doctor-cases.ts', import.meta.url), 'together', python.path)
    t.match(findings, [
      { check: 'together onnx', standing: 'broken', message: /^a job on 2 GPUs does not match the CPU/ },
      { check: 'scaling onnx', standing: 'ok', message: /2 samples per GPU: .* samples\/s on one GPU, and .* on 2: [\d.]+ times as fast/ },
      { check: 'exchange onnx', standing: 'ok', together: { gpus: 2, gradientBytes: 4 * (3072 * 16 + 16 + 16 * 10 + 10) } },
      { check: 'device pytorch', standing: 'ok', message: /gpu:0 .*gpu:1/ },
      { check: 'together pytorch', standing: 'ok', message: /^a job on 2 GPUs matches the CPU/ },
      { check: 'scaling pytorch', standing: 'ok' },
      { check: 'exchange pytorch', standing: 'ok', message: /^2 GPUs sum 311 kB of gradients in [\d.]+ ms/ },
      { check: 'ddp', standing: 'ok', message: /^DistributedDataParallel trains the same at .* through gloo; gradmesh has \d+ % of that/ },
      ...['script', 'script trainer', 'script shard', 'script pipeline'].map(check => ({ check, standing: 'ok' }))
    ])
    t.ok(Number(findings[4].together?.['gradientError']) < 1e-5)
    // JSON turns a number that is not finite into null.
    for (const { check, together = {} } of findings) t.notOk(Object.values(together).includes(null), `${check} has all its figures`)
  }
)
