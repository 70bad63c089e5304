// starts processes
import { readFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { predict, train } from '../../../library/index.ts'
import { startEmbedded } from '../../../node/index.ts'
import { jsonLines } from '../../processes/cluster.ts'
import { findPython, runPython } from '../support/programs.ts'

const { path: python, skip } = findPython('torch', 'keras')
const ratingOf = (item: number) => ((item * 7) % 5) + 0.5
const ITEMS = Array.from({ length: 60 }, (_, i) => i % 30)
const MODULE = `
from torch import nn

class Ratings(nn.Module):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(30, 1)

    def forward(self, x):
        return self.table(x[:, 0].long())

def build():
    return Ratings()
`

t.setTimeout(600_000)

t.test('an embedding learns a table of ids in Keras and in PyTorch', { skip }, async t => {
  const folder = t.testdir({
    'ratings.csv': ['item,rating', ...ITEMS.map(item => `${item},${ratingOf(item)}`)].join('\n'),
    'model.py': MODULE
  })
  const at = (name: string) => join(folder, name)
  await runPython(python, new URL('embedding.py', import.meta.url), [folder])
  const node = await startEmbedded({ trainers: 1, device: 'cpu', python })
  t.teardown(() => node.close())
  const settings = { node, data: at('ratings.csv'), label: 'rating', batch: 60, epochs: 100 }
  const largestError = async (run: string) => {
    await predict(at(run), { node, out: at(`${run}.jsonl`) })
    const rows = jsonLines(readFileSync(at(`${run}.jsonl`), 'utf8'))
    return Math.max(...ITEMS.map((item, i) => Math.abs(rows[i].prediction - ratingOf(item))))
  }
  await train({ ...settings, model: at('model.keras'), out: at('keras') })
  t.ok((await largestError('keras')) < 0.1)

  const module = { ...settings, model: at('model.py'), out: at('module'), optimizer: 'sgd', lr: 5 } as const
  await t.rejects(train(module), { exitCode: 2, message: /converts its input to integers.*unscaled=COLUMN/ })
  await train({ ...module, data: at('ratings.csv?unscaled=item') })
  t.ok((await largestError('module')) < 0.1)
})
