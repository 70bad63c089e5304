/**
 * Checks that plain exports of ViT, EfficientNet, ConvNeXt, Swin, BERT and GPT-2 train with autograd's gradients at another batch size.
 *
 * usage: npm run test:architectures -- [FOLDER]
 *
 * Exporting takes about a minute. If FOLDER is given, the files are kept there, and they are used again if it has some.
 */
import { mkdir, mkdtemp, readdir, readFile, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { trainingGraph } from '../models/index.ts'
import { readOnnxFile } from '../models/onnx/file.ts'
import { differences, FUSED, type Recorded } from '../test/interop/fixtures/pytorch/autograd.ts'
import { findPython, runPython } from '../test/interop/support/programs.ts'
import { verifyOpenedBatch } from '../training/model/onnx-batch.ts'

const [kept] = process.argv.slice(2)
const folder = kept ?? (await mkdtemp(join(tmpdir(), 'gradmesh-architectures-')))
await mkdir(folder, { recursive: true })
if ((await readdir(folder)).length === 0) {
  const { path, skip } = findPython('torch', 'torchvision', 'transformers', 'onnxscript')
  if (skip) throw new Error(String(skip))
  await runPython(path, new URL('../test/interop/fixtures/pytorch/architectures.py', import.meta.url), [folder])
}
for (const file of (await readdir(folder)).filter(name => name.endsWith('.onnx')).sort()) {
  try {
    const recorded = JSON.parse(await readFile(join(folder, `${file.split('-')[0]}.json`), 'utf8')) as Recorded
    const { graph, fixed, notes } = await readOnnxFile(join(folder, file))
    if (fixed !== undefined) await verifyOpenedBatch(graph, fixed, file)
    const { compared, absent, ...result } = await differences(trainingGraph(graph, FUSED), recorded)
    // The older exporter loses padding_idx, and gradmesh warns of that.
    const wrong = result.wrong.filter(
      line => !notes.some(note => note.includes('padding_idx') && note.includes(line.split("'")[1] ?? line))
    )
    console.log(
      `${file}: ${wrong.length === 0 ? 'ok' : 'FAILED'}, ${compared} gradients compared, ${absent.length} parameters not in the file`
    )
    // Only a loss that gradmesh has warned of may leave parameters out.
    const excused = notes.some(note => note.includes('batch normalization'))
    const problems = [...wrong, ...(excused ? [] : absent.map(name => `'${name}' is not trained`))]
    for (const line of [...notes, ...problems]) console.log(`  ${line}`)
    if (problems.length > 0) process.exitCode = 1
  } catch (error) {
    console.log(`${file}: FAILED, ${(error as Error).message}`)
    process.exitCode = 1
  }
}
if (kept === undefined) await rm(folder, { recursive: true })
