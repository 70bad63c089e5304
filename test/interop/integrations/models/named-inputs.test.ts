// BERT-like models from PyTorch take int64 tokens and a mask by name, with a sequence length that varies between batches.
import { readFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { createArenas, initializeParameters, sharedCopy } from '../../../../training/engines/arenas.ts'
import type { Batch, EngineContext } from '../../../../training/engines/engine.ts'
import { onnxEngine } from '../../../../training/engines/onnx.ts'
import * as ort from '../../../../training/platform/onnx-runtime.ts'
import { findPython, runPython } from '../../support/programs.ts'

const python = findPython('torch', 'onnx', 'onnxscript')
const LENGTH = 5

t.test('BERT-like models train on named inputs', { skip: python.skip }, async t => {
  const folder = t.testdir()
  await runPython(python.path, new URL('./named-inputs.py', import.meta.url), [folder])
  const { ids, mask, models } = JSON.parse(readFileSync(join(folder, 'expected.json'), 'utf8'))
  const perToken = (name: string) => models[name].labels.length > 3

  async function start(t: Test, name: string, { buckets = 1, limit = 10 } = {}) {
    const data: EngineContext['data'] = {
      ...{ shape: [limit], classes: 3, positions: perToken(name) ? limit : undefined },
      // The order differs from that of the model's inputs.
      inputs: ['attention_mask', 'token_type_ids', 'input_ids'].map(name => ({ name, type: 'int32', shape: [-1] })),
      labels: { name: 'labels', type: 'int32', shape: perToken(name) ? [-1] : [] }
    }
    const spec = {
      model: `${name}.onnx`,
      loss: name === 'own-loss' ? 'output:out' : undefined,
      seed: 1,
      optimizer: { name: 'sgd' as const }
    }
    const engine = await onnxEngine.open({ spec, data, folder, mode: 'train', provider: 'cpu', threads: 1, buckets })
    t.teardown(() => engine.close())
    const arenas = createArenas({ parameters: engine.layout.total, statistics: 0, optimizer: 0 })
    initializeParameters(engine, 1, arenas.parameters)
    await engine.start(arenas)
    return { engine, ...arenas }
  }

  /** Returns some of the three samples, which have 5, 2 and 3 tokens, padded to `length`. */
  function batch(name: string, samples = [0, 1, 2], length = LENGTH): Batch {
    const rows = (values: number[], padding: number) => ({
      data: Int32Array.from(samples.flatMap(i => Array.from({ length }, (_, k) => (k < LENGTH ? values[i * LENGTH + k]! : padding)))),
      shape: [samples.length, length]
    })
    const { labels } = models[name]
    return {
      ...{ count: samples.length, ids: Uint32Array.from(samples), epoch: 0 },
      inputs: { input_ids: rows(ids, 0), attention_mask: rows(mask, 0), token_type_ids: rows(mask, 0) },
      labels: perToken(name) ? rows(labels, -1) : { data: Int32Array.from(samples, i => labels[i]), shape: [samples.length] }
    }
  }
  const distance = (a: ArrayLike<number>, b: ArrayLike<number>) => Math.max(...Array.from(a, (value, i) => Math.abs(value - b[i]!)))

  for (const name of ['sentence', 'tokens', 'own-loss', 'fixed', 'dynamo']) {
    await t.test(`${name}.onnx has autograd's loss and gradients, however far the batch is padded`, async t => {
      const { engine, parameters, gradients } = await start(t, name, { buckets: name === 'tokens' ? 3 : 1 })
      t.same(engine.report.notes, ['the model has no input for token_type_ids of the data, which is not used'])
      t.same(engine.layout.parameters.map(p => p.name).sort(), Object.keys(models[name].gradients).sort())
      for (const length of [LENGTH, 9, LENGTH]) {
        const { lossSum, denominator } = await engine.forwardBackward(batch(name, undefined, length))
        t.equal(denominator, perToken(name) ? 10 : 3)
        t.ok(Math.abs(lossSum - models[name].loss) < 1e-4, `the loss is ${lossSum}`)
        const errors = engine.layout.parameters.map(p => distance(models[name].gradients[p.name], gradients.subarray(p.offset)))
        t.ok(Math.max(...errors) < 1e-4, `the gradients are within ${Math.max(...errors)}`)
      }
      t.ok(Math.abs((await engine.forward(batch(name), sharedCopy(parameters))).lossSum - models[name].loss) < 1e-4)
    })
  }

  await t.test("a sample's dropout masks depend neither on the other samples nor on the padding", async t => {
    const { engine, gradients } = await start(t, 'dropout')
    const run = async (given: Batch) => {
      await engine.forwardBackward(given)
      return gradients.slice()
    }
    const whole = await run(batch('dropout'))
    const [first, rest] = [await run(batch('dropout', [0], 8)), await run(batch('dropout', [2, 1], 3))]
    const sum = first.map((value, i) => value + rest[i]!)
    t.ok(distance(whole, sum) < 1e-4)
    t.ok(distance(whole, await run({ ...batch('dropout'), epoch: 1 })) > 0.01, 'another epoch has other masks')
  })

  await t.test('the exported model keeps its inputs and their dynamic length', async t => {
    const { engine, parameters } = await start(t, 'tokens')
    const into = t.testdir()
    const session = await ort.InferenceSession.create(join(into, ...(await engine.export(into, parameters, {}))))
    const ones = new ort.Tensor('int64', new BigInt64Array(14).fill(1n), [2, 7])
    t.same((await session.run({ input_ids: ones, attention_mask: ones }))['out']!.dims, [2, 7, 3])
    await session.release()
  })

  await t.rejects(start(t, 'fixed', { limit: 16 }), {
    exitCode: 2,
    message: /samples of \[12\] in 'input_ids' and the data has up to \[16\]/
  })
})
