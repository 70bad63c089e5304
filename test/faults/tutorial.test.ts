// starts processes
import { existsSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { runPage } from './pages.ts'

t.test('the commands of the tutorial work in order, as they are written', async t => {
  const { folder, printed } = await runPage(t, 'docs/start/tutorial.md')
  t.match(printed.get('npx mesh logs sync'), /3 trainers[\s\S]*epoch 10: 2,000 samples committed/)
  for (const run of ['local', 'sync', 'gossip']) t.ok(existsSync(join(folder, 'runs', run, 'model.onnx')), `runs/${run} has a model`)
})
