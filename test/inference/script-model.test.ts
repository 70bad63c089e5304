import t from 'tap'
import { findPytorchRun } from '../../inference/pytorch-model.ts'
import { codeFileName } from '../../training/names/pytorch.ts'

function runWith(trainedAround: string[]): string {
  const architecture = { name: 'BertModel', config: { model_type: 'bert' }, prefix: 'encoder.', trainedAround }
  const header = Buffer.from(JSON.stringify({ __metadata__: { 'gradmesh.architecture': JSON.stringify(architecture) } }))
  const length = Buffer.alloc(8)
  length.writeUInt32LE(header.length)
  return t.testdir({
    'config.json': JSON.stringify({ spec: { engine: 'pytorch', model: 'train.py', scriptArgs: [] } }),
    'model.safetensors': Buffer.concat([length, header]),
    model: { [codeFileName('train.py')]: '' }
  })
}

t.test("a script's model gives no scores without the layers that were trained around it", async t => {
  t.ok(await findPytorchRun(runWith([])))
  const run = runWith(['head.weight'])
  await t.rejects(findPytorchRun(run, { task: 'predict' }), { exitCode: 2, message: /trained head.weight outside its BertModel/ })
  await t.rejects(findPytorchRun(run), { exitCode: 2 })
  t.ok(await findPytorchRun(run, { task: 'features' }))
})
