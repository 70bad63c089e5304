// It needs 10 GB of memory and 20 GB of disk space.
import { copyFile, stat } from 'node:fs/promises'
import { join } from 'node:path'
import { pathToFileURL } from 'node:url'
import t from 'tap'
import { test, train } from '../../../library/index.ts'
import { startEmbedded } from '../../../node/index.ts'
import type { JobEvent } from '../../../node/service-types.ts'
import { watchPeaks } from '../support/peak-memory.ts'
import { findPython, runPython } from '../support/programs.ts'

const { path: python, skip } = findPython('torch', 'transformers', 'peft')
const limits = { skip, timeout: 1_440_000 }
t.setTimeout(limits.timeout)

t.test('3 billion bfloat16 parameters take LoRA steps on four stages and are tested, with no process above 3 GB', limits, async t => {
  const folder = t.testdir()
  const model = join(folder, 'llama_3b.py')
  await copyFile(new URL('../fixtures/parts/llama_3b.py', import.meta.url), model)
  t.ok(Number(await runPython(python, pathToFileURL(model))) > 3e9, 'the model has 3 billion parameters')

  const peaks = watchPeaks()
  const node = await startEmbedded({ trainers: 4, device: 'cpu', python })
  t.teardown(() => node.close())
  const losses: number[] = []
  let evaluated: number | undefined
  const onProgress = (event: JobEvent): void => {
    if (event.type === 'metrics') losses[event.step - 1] = event.loss
    if (event.type === 'evaluation') evaluated = event.loss
  }
  const settings = { pipeline: 4, trainers: 4, batch: 2, epochs: 3, optimizer: 'adamw', lr: 0.001, logEvery: 1, evaluateEvery: 3 } as const
  const run = await train({ node, model, ...settings, out: join(folder, 'run'), onProgress })
  t.ok(losses.length === 3 && losses[2]! < losses[1]! && losses[1]! < losses[0]!, `the loss falls in each step: ${losses}`)
  t.ok((await stat(run.model)).size > 6e9, 'the result has the whole model')
  t.ok((await stat(join(run.out, 'pretrained/adapter_model.safetensors'))).isFile())

  const report = await test(run, { node, pipeline: 4, trainers: 1 })
  t.ok(Math.abs(report.loss! / evaluated! - 1) < 0.01, `mesh test finds the loss ${report.loss}, and the job ${evaluated}`)
  const largest = peaks.stop()
  t.ok(largest[0]!.bytes < 3e9, `the largest processes are ${JSON.stringify(largest.slice(0, 8))}`)
  t.ok(largest[3]!.bytes > 1e9, 'the four stages were among those measured')
})
