// The part of `mesh doctor --gpu` that times one unchanged loop on one GPU, under `mesh python` and under DistributedDataParallel.
//
// With `--json`, `together` has `gpus`, `batch`, and the times of a step: `oneGpuMs`, and with several GPUs `meshPythonMs` and `ddpMs`.
import type { Finding } from './finding.ts'
import { attempt, BENCHMARK_FILE, linesOf, printedSpeed, toolPath } from './gpu-jobs.ts'

interface TimedSteps {
  /** `builder` is a function of BENCHMARK_FILE, and `batch` has the samples of all GPUs. */
  models: { builder: string; name: string; batch: number }[]
  warmUp: number
  steps: number
}

const TIMED: TimedSteps = {
  models: [
    { builder: 'resnet', name: 'ResNet-18', batch: 512 },
    { builder: 'large', name: 'a transformer', batch: 128 }
  ],
  warmUp: 20,
  steps: 80
}

/** @param launcher - the words that start `mesh` */
export async function* checkSteps(
  launcher: string[],
  python: string,
  gpus: number,
  signal: AbortSignal,
  { models, warmUp, steps }: TimedSteps = TIMED
): AsyncGenerator<Finding> {
  for (const { builder, name, batch: least } of models) {
    const batch = gpus * Math.ceil(least / gpus)
    const time = async (command: string[], ownBatch: number, ...ranks: number[]) => {
      const numbers = [ownBatch, warmUp, steps, ...ranks].map(String)
      const lines = await linesOf([...command, toolPath(BENCHMARK_FILE), builder, ...numbers], signal)
      const { samplesPerSecond, setting } = printedSpeed(lines)
      return { ms: (1000 * batch) / samplesPerSecond, lines, setting }
    }
    yield await attempt(`step ${builder}`, 'lacks', async () => {
      const one = await time([python], batch)
      const alone = `a step of ${name} with ${batch} samples takes ${one.ms.toFixed(1)} ms on one GPU`
      const together = { engine: 'pytorch', gpus, batch, oneGpuMs: one.ms }
      if (gpus === 1) return { standing: 'ok', message: alone, together }
      const divided = await time([...launcher, 'python', '--embedded', '--python', python, '--trainers', String(gpus)], batch)
      const ddp = await time([python], batch / gpus, gpus)
      const verdicts = divided.lines.flatMap(line => /^mesh: (divided .*|.*(?:stays whole|NCCL fails).*)/.exec(line)?.[1] ?? [])
      return {
        standing: 'ok',
        message: `${alone}; on ${gpus} GPUs, ${divided.ms.toFixed(1)} ms under mesh python and ${ddp.ms.toFixed(1)} ms under DDP`,
        details: [...verdicts, `DDP has run ${ddp.setting}`],
        together: { ...together, meshPythonMs: divided.ms, ddpMs: ddp.ms }
      }
    })
  }
}
