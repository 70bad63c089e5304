/**
 * Measures the peak memory of training GPT-2 small with AdamW, next to PyTorch. Both take a few steps, write a checkpoint, evaluate one
 * batch and save the model. gradmesh runs as `mesh train` on an ONNX export of the same module.
 *
 *   npm run bench -- memory [--layers 12] [--length 128] [--batch 2] [--steps 2] [--no-pytorch] [--timeline] [--keep FOLDER]
 *
 * The memory of all of a command's processes is sampled every 20 ms: their private memory, each shared arena once, and the mapped program
 * files once. `--timeline` prints it per process as it changes, and `--keep` reuses the ONNX file in a folder. It needs Linux, 5 GB of disk
 * space, and PyTorch with the onnx package in `python3` or in the interpreter that GRADMESH_PYTHON names.
 */
import { existsSync, mkdirSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { parseArgs } from 'node:util'
import { createRng } from '../common/index.ts'
import { findPython } from '../test/interop/support/programs.ts'
import { gigabytes, peakOf } from './peak-memory-run.ts'

const { values } = parseArgs({
  allowNegative: true,
  options: {
    layers: { type: 'string', default: '12' },
    length: { type: 'string', default: '128' },
    batch: { type: 'string', default: '2' },
    steps: { type: 'string', default: '2' },
    pytorch: { type: 'boolean', default: true },
    timeline: { type: 'boolean', default: false },
    keep: { type: 'string' }
  }
})
const VOCABULARY = 50257

function writeTokens(path: string, samples: number): void {
  const rng = createRng(path.length)
  writeFileSync(
    path,
    Uint16Array.from({ length: samples * Number(values.length) + 1 }, () => rng.int(VOCABULARY))
  )
}

const python = findPython('torch', 'onnx')
if (python.skip) {
  console.error(python.skip)
  process.exit(1)
}
const folder = mkdtempSync(join(tmpdir(), 'gradmesh-memory-'))
try {
  const { layers, length, batch, steps, timeline, keep = folder } = values
  const script = (mode: string, into: string) => [
    '-W',
    'ignore',
    join(import.meta.dirname, 'gpt2.py'),
    mode,
    into,
    layers,
    length,
    batch,
    steps
  ]
  const model = join(keep, 'gpt2.onnx')
  const data = join(folder, 'data')
  for (const path of [keep, data]) mkdirSync(path, { recursive: true })
  if (!existsSync(model)) await peakOf(python.path, script('export', keep))
  writeTokens(join(data, 'train.bin'), Number(batch) * Number(steps))
  writeTokens(join(data, 'val.bin'), Number(batch))
  const ours = await peakOf(
    process.execPath,
    [
      ...[join(import.meta.dirname, '../cli/launcher.mjs'), 'train', '--model', model, '--out', join(folder, 'run')],
      ...['--data', `tokens:${data}?length=${length}&dtype=uint16&vocabulary=${VOCABULARY}`],
      ...['--trainers', '1', '--where', 'device=cpu', '--batch', batch, '--epochs', '1', '--optimizer', 'adamw', '--lr', '0.0001']
    ],
    { env: { XDG_STATE_HOME: join(folder, 'state') }, timeline }
  )
  const theirs = values.pytorch ? await peakOf(python.path, script('train', folder), { timeline }) : undefined
  console.log(`GPT-2 with ${layers} layers and AdamW, batches of ${batch} × ${length} tokens`)
  console.log('| gradmesh, GB | PyTorch, GB | ratio |\n| --- | --- | --- |')
  console.log(`| ${gigabytes(ours)} | ${theirs ? gigabytes(theirs) : '-'} | ${theirs ? (ours / theirs).toFixed(2) : '-'} |`)
} finally {
  rmSync(folder, { recursive: true })
}
