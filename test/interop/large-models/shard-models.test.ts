import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import t from 'tap'
import { largestDifference, Replica, samples } from '../support/parts-replica.ts'
import { findPython } from '../support/programs.ts'

const { path: python, skip } = findPython('torch', 'transformers', 'peft')
const llama = fileURLToPath(new URL('../fixtures/parts/shard_llama.py', import.meta.url))

// The engines keep their state apart from the arenas and update it themselves, as on a GPU.
process.env['GRADMESH_TORCH_DEVICE'] = 'cpu'

// In bfloat16, results depend on how a batch is divided. The whole model therefore gets the shards' samples as its micro-batches.
for (const [builder, what, tolerance] of [
  ['adapted', 'an adapter on a frozen bfloat16 model', 1e-5],
  ['mixed', 'an adapter in float32 with a head in bfloat16', 0.02],
  ['build', 'a bfloat16 model', 0.02]
] as const) {
  t.test(`${what} trains in shards with recomputation as it does whole`, { skip }, async t => {
    const spec = { model: `${llama}:${builder}`, lr: 0.1, optimizer: { name: 'sgd', momentum: 0.9, clipNorm: 0.5 } } as const
    const folder = t.testdir()
    const [whole, sharded] = [new Replica(python, folder, spec), new Replica(python, folder, { ...spec, shard: 2, recompute: true })]
    t.teardown(() => Promise.all([whole.close(), sharded.close()]))
    await Promise.all([whole.start(), sharded.start()])
    const initial = await whole.tensors()
    for (const at of [0, 4, 8]) {
      await whole.step(samples([at, at + 1]), samples([at + 2, at + 3]))
      await sharded.step(samples([at, at + 1, at + 2, at + 3]))
    }
    const trained = await whole.tensors()
    const [moved, difference] = [largestDifference(trained, initial), largestDifference(trained, await sharded.tensors())]
    t.ok(moved > 1e-3 && difference < tolerance * moved, `the parameters have moved by ${moved}, and differ by ${difference}`)
  })
}

t.test('LLaVA trains in shards and in stages as it does whole, although only a few samples have an image', { skip }, async t => {
  const spec = { model: fileURLToPath(new URL('../fixtures/parts/llava.py', import.meta.url)), lr: 0.1 }
  const folder = t.testdir()
  const results = []
  for (const split of [{}, { shard: 2 }, { pipeline: 2 }]) {
    const replica = new Replica(python, folder, { ...spec, ...split })
    t.teardown(() => replica.close())
    await replica.start()
    results.push(await replica.tensors())
    // In the last step, one shard has no sample.
    for (const ids of [[0, 1, 2, 3], [4, 5, 6, 7], [8, 9, 10, 11], [7]]) await replica.step(samples(ids))
    results.push(await replica.tensors())
  }
  const [initial, whole, , sharded, , staged] = results as Record<string, number[]>[]
  t.not(initial!['model.multi_modal_projector.linear_1.bias']![0], whole!['model.multi_modal_projector.linear_1.bias']![0])
  for (const split of [sharded!, staged!]) t.ok(largestDifference(whole!, split) < 1e-5, `${largestDifference(whole!, split)}`)
})

t.test('an optimizer that looks at whole tensors is refused at submission', { skip }, async t => {
  const model = join(t.testdir(), 'net.py')
  const code = [
    'import torch',
    'def build(): return torch.nn.Linear(4, 4)',
    'def optimizer(model, lr): return torch.optim.Adafactor(model.parameters(), lr)',
    'train_dataset = [(torch.ones(4), 1)] * 4'
  ]
  writeFileSync(model, code.join('\n'))
  await t.rejects(new Replica(python, t.testdirName, { model, shard: 2 }).start(), /Adafactor looks at whole tensors/)
})
