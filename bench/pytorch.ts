/**
 * Trains a residual network with batch normalization, exported from PyTorch, for one epoch in both gradmesh and PyTorch on the same
 * batches. It reports the difference between the losses of the first ten steps, and the test accuracy.
 *
 *   npm run bench -- pytorch [--data URI] [--widths 8,16] [--blocks 1] [--batch 32] [--lr 0.1] [--gamma 0.1] [--step-size 250]
 *     [--seeds 1,2,3] [--json]
 *
 * The learning rate falls tenfold after each third of the epoch. With a constant rate, the final accuracy varies by several points with the
 * seed or the order of additions. `--widths 16,32,64 --blocks 3` is ResNet-20. It needs PyTorch (Debian: python3-torch,
 * libopenblas0-pthread) in `python3` or in the interpreter that GRADMESH_PYTHON names.
 */
import { parseArgs } from 'node:util'
import { compare, furthest } from '../test/interop/fixtures/pytorch/compare.ts'
import { findPython } from '../test/interop/support/programs.ts'

const { values } = parseArgs({
  options: {
    data: { type: 'string', default: 'digits?train=24000&test=4000' },
    widths: { type: 'string', default: '8,16' },
    blocks: { type: 'string', default: '1' },
    batch: { type: 'string', default: '32' },
    lr: { type: 'string', default: '0.1' },
    gamma: { type: 'string', default: '0.1' },
    'step-size': { type: 'string', default: '250' },
    seeds: { type: 'string', default: '1,2,3' },
    json: { type: 'boolean', default: false }
  }
})

const found = findPython('torch', 'onnx')
if (found.skip) {
  console.error(found.skip)
  process.exit(1)
}
const percent = (share: number) => `${(100 * share).toFixed(2)} %`
const differences: number[] = []
for (const seed of values.seeds.split(',').map(Number)) {
  const { here, there, exact } = await compare(found.path, {
    data: values.data,
    widths: values.widths.split(',').map(Number),
    blocks: Number(values.blocks),
    batch: Number(values.batch),
    lr: Number(values.lr),
    gamma: Number(values.gamma),
    stepSize: Number(values['step-size']),
    momentum: 0.9,
    weightDecay: 5e-4,
    seed
  })
  const row = {
    seed,
    steps: here.losses.length,
    apart: furthest(here.losses, there.losses, 10),
    here: here.accuracy,
    there: there.accuracy,
    exact: exact.accuracy,
    error: furthest(here.losses, exact.losses, 10),
    itsError: furthest(there.losses, exact.losses, 10)
  }
  differences.push(here.accuracy - there.accuracy)
  if (values.json) console.log(JSON.stringify(row))
  else {
    console.log(`seed ${seed}: ${row.steps} steps, the first ten losses differ by at most ${row.apart.toExponential(1)}`)
    console.log(`  error against double precision: ${row.error.toExponential(1)} here, ${row.itsError.toExponential(1)} in PyTorch`)
    console.log(`  test accuracy ${percent(row.here)} here, ${percent(row.there)} in PyTorch, ${percent(row.exact)} in double precision`)
  }
}
if (!values.json) console.log(`mean difference ${percent(differences.reduce((a, b) => a + b, 0) / differences.length)}`)
