import { existsSync, globSync, mkdirSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { runPage } from '../faults/pages.ts'
import { findPython, runPython } from './programs.ts'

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

/** Supplies what the tutorial's reader brings: a Python with PyTorch, and a folder of images. */
async function prepare(folder: string): Promise<void> {
  mkdirSync(join(folder, '.venv/bin'), { recursive: true })
  writeFileSync(join(folder, '.venv/bin/python'), `#!/bin/sh\nexec '${python.path}' "$@"\n`, { mode: 0o755 })
  await runPython(python.path, WRITE_PHOTOS, [join(folder, 'photos')])
}

t.test('the commands of the tutorial work in order, as they are written', { skip: python.skip }, async t => {
  const { folder, printed } = await runPage(t, 'docs/start/tutorial.md', { prepare })
  t.match(printed.get('npx mesh logs churn'), /3 trainers[\s\S]*epoch 10: 2,000 samples committed/)
  for (const run of ['local', 'churn']) t.ok(existsSync(join(folder, 'runs', run, 'model.safetensors')), `runs/${run} has a model`)
  t.equal(globSync('runs/*/model.safetensors', { cwd: folder }).length, 3, 'the run on images has one too')
  const [header, ...rows] = readFileSync(join(folder, 'predictions.csv'), 'utf8').trim().split('\n')
  t.match(header, 'customer_id')
  t.equal(rows.length, 500, 'each test row has a prediction')
})
