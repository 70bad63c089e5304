import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import t from 'tap'
import { largestDifference, Replica, samples } from './parts-replica.ts'
import { findPython } from './programs.ts'

const { path: python, skip } = findPython('torch', 'transformers', 'peft')
const llama = fileURLToPath(new URL('parts/shard_llama.py', import.meta.url))

// The engines keep their state apart from the arenas and update it themselves, as on a GPU.
process.env['GRADMESH_TORCH_DEVICE'] = 'cpu'

// In bfloat16, results depend on how a batch is divided. The whole model therefore gets the shards' samples as its micro-batches.
for (const [builder, what, tolerance] of [
  ['adapted', 'an adapter on a frozen bfloat16 model', 1e-5],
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
