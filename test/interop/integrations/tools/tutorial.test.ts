import { existsSync, globSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { runPage } from '../../support/pages.ts'
import { findPython, runPython } from '../../support/programs.ts'

const python = findPython('torch', 'torchvision', 'PIL')

const WRITE_PHOTOS = `
import pathlib, sys
from PIL import Image

for name, colour in [("cat", "orange"), ("dog", "brown")]:
    folder = pathlib.Path(sys.argv[1], name)
    folder.mkdir(parents=True)
    for i in range(20):
        Image.new("RGB", (80 + i, 70), colour).save(folder / f"{i}.jpg")
`

t.test('the commands of the tutorial work in order, as they are written', { skip: python.skip }, async t => {
  const { printed, outputs } = await runPage(t, 'docs/start/tutorial.md', python.path)
  const [trained, resumed] = [...printed].filter(([command]) => command.startsWith('mesh train')).map(([, output]) => output)
  t.match(trained, /3 trainers[\s\S]*epoch 5: 12,000 samples committed/)
  t.match(printed.get('mesh python --trainers 3 train.py --epochs 5'), /40 of 120 rows here[\s\S]*divided 500 of 500 calls/)
  const comparisons = outputs.filter(({ command }) => command === 'python compare.py')
  t.same(
    comparisons.map(({ output }) => Number.parseFloat(output) < 1e-4),
    [true, true],
    'both commands give the weights of the original script'
  )
  t.same(resumed.match(/epoch \d+(?=: 12,000 samples committed)/g), ['epoch 6'])
})

t.test('the commands that train a model without a loop work in order, as they are written', { skip: python.skip }, async t => {
  const addPhotos = (folder: string) => runPython(python.path, WRITE_PHOTOS, [join(folder, 'photos')])
  const { folder, printed } = await runPage(t, 'docs/start/modules.md', python.path, addPhotos)
  t.match(printed.get('mesh logs churn'), /3 trainers[\s\S]*epoch 10: 2,000 samples committed/)
  for (const run of ['local', 'churn']) t.ok(existsSync(join(folder, 'runs', run, 'model.safetensors')), `runs/${run} has a model`)
  t.equal(globSync('runs/*/model.safetensors', { cwd: folder }).length, 3, 'the run on images has one too')
  const [header, ...rows] = readFileSync(join(folder, 'predictions.csv'), 'utf8').trim().split('\n')
  t.match(header, 'customer_id')
  t.equal(rows.length, 500, 'each test row has a prediction')
})
