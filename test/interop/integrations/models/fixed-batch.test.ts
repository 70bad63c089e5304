// The attention masks of transformers are indexed with constants that fit only the batch size of the export.
import { mkdirSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Predictor } from '../../../../inference/predictor.ts'
import { createArenas, initializeParameters, sharedCopy } from '../../../../training/engines/arenas.ts'
import type { Batch, EngineContext, Outcome } from '../../../../training/engines/engine.ts'
import { onnxEngine } from '../../../../training/engines/onnx.ts'
import { findPython, runPython } from '../../support/programs.ts'

const python = findPython('torch', 'transformers', 'onnx', 'onnxscript')
const [COUNT, LENGTH] = [5, 6]

interface Expected {
  batch: number
  labels: number[]
  logits: number[]
  totals: number[]
  gradients: Record<string, number[]>
}

const distance = (a: number[], b: ArrayLike<number>) => Math.max(...a.map((value, i) => Math.abs(value - b[i]!)))
const totalsOf = ({ lossSum, denominator, correct }: Outcome) => [lossSum, denominator, correct]

t.test('default exports of BERT and Llama run in micro-batches, and match PyTorch', { skip: python.skip }, async t => {
  const root = t.testdir()
  await runPython(python.path, new URL('./fixed-batch.py', import.meta.url), [root])
  const { ids, mask, models } = JSON.parse(readFileSync(join(root, 'expected.json'), 'utf8'))
  const rows = (values: number[]) => ({ data: Int32Array.from(values), shape: values.length > COUNT ? [COUNT, LENGTH] : [COUNT] })
  const inputs = { input_ids: rows(ids), attention_mask: rows(mask) }

  for (const [name, expected] of Object.entries<Expected>(models)) {
    await t.test(name, async t => {
      const perToken = expected.labels.length > COUNT
      const data: EngineContext['data'] = {
        ...{ shape: [LENGTH], classes: perToken ? 20 : 3, positions: perToken ? LENGTH : undefined },
        inputs: Object.keys(inputs).map(name => ({ name, type: 'int32', shape: [LENGTH] })),
        labels: { name: 'labels', type: 'int32', shape: perToken ? [LENGTH] : [] }
      }
      const spec = { model: join(root, `${name}.onnx`), seed: 1, optimizer: { name: 'sgd' as const } }
      const folder = join(root, name)
      mkdirSync(folder)
      for (const file of await onnxEngine.collect!(spec, `${name}.onnx`)) writeFileSync(join(folder, file.name), file.content as Uint8Array)
      const context = { spec, data, folder, provider: 'cpu', threads: 1, buckets: 2 }
      const checked = await onnxEngine.open({ ...context, mode: 'check' })
      await checked.close()
      t.equal(
        checked.report.notes.filter(note => note.includes(`only for a batch of ${expected.batch}, so it runs in micro-batches`)).length,
        1
      )

      const engine = await onnxEngine.open({ ...context, mode: 'train' })
      t.teardown(() => engine.close())
      const arenas = createArenas({ parameters: engine.layout.total, statistics: 0, optimizer: 0 })
      initializeParameters(engine, 1, arenas.parameters)
      await engine.start(arenas)
      const batch: Batch = { count: COUNT, ids: Uint32Array.of(0, 1, 2, 3, 4), epoch: 0, inputs, labels: rows(expected.labels) }
      // The exporter replaces the small tables of positions and token types with the rows that the example reads.
      const whole = engine.layout.parameters.filter(p => !p.name.endsWith('.folded'))
      t.same(engine.layout.parameters.map(p => p.name.replace(/\.folded$/, '')).sort(), Object.keys(expected.gradients).sort())
      for (const step of [1, 2]) {
        t.ok(distance(expected.totals, totalsOf(await engine.forwardBackward(batch))) < 1e-4, `the loss and the counts of step ${step}`)
        t.ok(distance([...expected.totals, COUNT], arenas.gradients.subarray(engine.layout.total)) < 1e-4, 'the sums after the gradients')
        const errors = whole.map(p => distance(expected.gradients[p.name]!, arenas.gradients.subarray(p.offset)))
        t.ok(Math.max(...errors) < 1e-4, `the gradients are within ${Math.max(...errors)}`)
      }
      t.ok(distance(expected.totals, totalsOf(await engine.forward(batch, sharedCopy(arenas.parameters)))) < 1e-4, 'the evaluation')

      const [file] = await engine.export(folder, arenas.parameters, {})
      const predictor = await Predictor.load(join(folder, file!))
      t.teardown(() => predictor.close())
      const [logits] = Object.values(await predictor.run(inputs))
      t.ok(distance(expected.logits, logits!.data as Float32Array) < 1e-4, 'the predictions of the exported model')
    })
  }
})
