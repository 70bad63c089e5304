/**
 * Measures what the order of a long epoch costs a script, under `mesh train` and in an ordinary loop.
 *
 *   GRADMESH_PYTHON=... npm run bench -- epoch-order [--samples 100000000] [--steps 500] [--shuffle]
 *
 * The samples are drawn with replacement. With --shuffle they are a permutation, for which PyTorch itself takes 48 bytes per sample.
 * Only Python is measured, because the node holds no order for a script.
 */
import { execFileSync } from 'node:child_process'
import { copyFileSync, mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { parseArgs } from 'node:util'

const { values } = parseArgs({
  options: { samples: { type: 'string', default: '100000000' }, steps: { type: 'string', default: '500' }, shuffle: { type: 'boolean' } }
})
const python = process.env['GRADMESH_PYTHON'] ?? 'python3'
const flags = ['--samples', values.samples, '--steps', values.steps, ...(values.shuffle ? ['--shuffle'] : [])]
const project = mkdtempSync(join(tmpdir(), 'epoch-order-'))

function measure(name: string, command: string, args: string[]): number {
  const output = execFileSync(command, [...args, ...flags], { cwd: project, encoding: 'utf8' })
  const { megabytes, seconds } = JSON.parse(/figures (\{.*\})/.exec(output)![1]!) as { megabytes: number; seconds: number }
  console.log(`${name}: the peak memory grows by ${megabytes.toFixed(0)} MB; ${seconds.toFixed(2)} s of CPU time until the first step`)
  return megabytes
}

try {
  copyFileSync(join(import.meta.dirname, 'epoch-order.py'), join(project, 'train.py'))
  const stock = measure('PyTorch', python, ['train.py', '--stock'])
  const train = [
    join(import.meta.dirname, '../cli/launcher.mjs'),
    'train',
    'train.py',
    '--embedded',
    '--trainers',
    '1',
    '--python',
    python,
    '--'
  ]
  console.log(`gradmesh takes ${(measure('gradmesh', process.execPath, train) - stock).toFixed(0)} MB more`)
} finally {
  rmSync(project, { recursive: true })
}
