import { spawn } from 'node:child_process'
import { basename, join } from 'node:path'
import { createInterface } from 'node:readline'
import t from 'tap'
import { Cluster, ended } from '../../processes/cluster.ts'
import { findPython } from '../support/programs.ts'

const { path: python, skip } = findPython('torch', 'numpy')
const COUNT = Number(process.env['GRADMESH_TEST_SCRIPTS'] ?? 3)
const TIMEOUT_MS = COUNT * 180_000
t.setTimeout(TIMEOUT_MS)

t.test('generated scripts write the files of stock PyTorch on two nodes', { skip, timeout: TIMEOUT_MS }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const packages = join(import.meta.dirname, '../../../python')
  const generator = spawn(python, ['-m', 'generated.projects', cluster.folder, String(COUNT)], {
    cwd: join(packages, 'tests'),
    env: { ...process.env, PYTHONPATH: packages },
    stdio: ['pipe', 'pipe', 'inherit']
  })
  t.teardown(() => void generator.kill())
  const lines = createInterface(generator.stdout)[Symbol.asyncIterator]()
  for (const name of ['first', 'second']) await cluster.join(name, ['--python', python])
  await cluster.members(2)

  for (let index = 0; index < COUNT; index++) {
    const project: string = (await lines.next()).value
    const flags = ['--node', join(cluster.folder, 'first'), '--trainers', '2', '--out', `${project}-run`]
    const { child, output } = cluster.command(['train', 'train.py', ...flags], {}, ['env', '-C', project])
    await ended(child)
    if (child.exitCode !== 0) throw new Error(output())
    generator.stdin.write('ended\n')
    t.equal((await lines.next()).value, 'right', basename(project))
  }
})
