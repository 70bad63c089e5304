import { join } from 'node:path'
import t from 'tap'
import { train } from '../../../../library/index.ts'
import { startEmbedded } from '../../../../node/index.ts'
import type { JobEvent } from '../../../../node/service-types.ts'
import { findPython, runPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch', 'onnx', 'onnxscript', 'transformers', 'peft')

t.test('GPT-2 with its cache trains as in PyTorch after gradmesh.export, also with LoRA and the older exporter', { skip }, async t => {
  const folder = t.testdir()
  const expected: Record<string, number[]> = JSON.parse(
    await runPython(python, new URL('../../fixtures/hugging-face/exported.py', import.meta.url), [folder])
  )
  const node = await startEmbedded({ trainers: 1, device: 'cpu' })
  t.teardown(() => node.close())
  for (const name of ['gpt2', 'lora']) {
    const losses: number[] = []
    const onProgress = (event: JobEvent): void => {
      if (event.type === 'metrics') losses[event.step - 1] = event.loss
    }
    const settings = { data: join(folder, 'train.jsonl'), testFraction: 0, batch: 6, epochs: 3, lr: 0.5, momentum: 0, logEvery: 1 }
    await train({ node, model: join(folder, `${name}.onnx`), ...settings, out: join(folder, name), onProgress })
    const differences = expected[name]!.map((loss, i) => Math.abs(loss - losses[i]!))
    t.ok(Math.max(...differences) < 1e-5, `${name}: ${losses} and ${expected[name]}`)
  }
})
