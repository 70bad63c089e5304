// starts processes
// `mesh python` on a machine with emulated GPUs, without a node.
import { execFile } from 'node:child_process'
import { readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { promisify } from 'node:util'
import t from 'tap'
import { root } from '../../../scripts/steps.ts'
import { emulateGpus } from '../support/emulated-gpus.ts'
import { findPython } from '../support/programs.ts'

const { path: python, skip } = findPython('torch', 'cloudpickle')
const LOOP = readFileSync(new URL('../fixtures/scripts/own-loop.py', import.meta.url), 'utf8')

t.test('a script on one GPU, or on the CPU, uses the other GPUs', { skip }, async t => {
  const folder = t.testdir()
  const machine = await emulateGpus(python, join(folder, 'log'), 3)
  const env = { ...process.env, ...machine.env, XDG_STATE_HOME: join(folder, 'state') }
  const run = (command: string, ...args: string[]) => promisify(execFile)(command, args, { cwd: folder, env })
  const weightsOf = ({ stdout }: { stdout: string }): number => Number(/^weights (\S+)$/m.exec(stdout)![1])
  const onGpu = LOOP.replace('\noptimizer = ', '\nmodel.cuda()\noptimizer = ')
    .replace('16))', '16).cuda())')
    .replace('(12,))', '(12,)).cuda()')
  for (const [place, source] of Object.entries({ GPU: onGpu, CPU: LOOP })) {
    writeFileSync(join(folder, 'train.py'), source)
    const expected = weightsOf(await run(python, 'train.py'))
    const divided = await run(join(root, 'cli/launcher.mjs'), 'python', '--python', python, '--trainers', '3', 'train.py')
    t.match(divided.stderr, /4 of 12 rows here, 4 on gpu:1 .*, 4 on gpu:2 [\s\S]*divided 12 of 12 calls/, `on the ${place}`)
    t.ok(Math.abs(weightsOf(divided) / expected - 1) < 1e-10, `${weightsOf(divided)} is ${expected}`)
  }
  t.same(
    (await machine.costs()).flatMap(({ races }) => races),
    []
  )
})
