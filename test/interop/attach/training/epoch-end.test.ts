// The main trainer dies in the code that only it runs at the end of an epoch. The files are compared with those of a plain loop.
import { copyFileSync, existsSync, mkdtempSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, ended } from '../../../processes/cluster.ts'
import { distance, runAlone, script } from '../../fixtures/attach/helpers.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const TIMEOUT_MS = 900_000
const REPEATED = 'so the job returns to its last checkpoint'
t.setTimeout(TIMEOUT_MS)

t.test('the main trainer dies at the end of an epoch', { skip, timeout: TIMEOUT_MS }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const stock = await runAlone(python, join(cluster.folder, 'stock'), [script('saves_on_main.py'), '--stock'])

  /** Returns the command's output, and the epochs whose file is that of the plain loop. */
  async function train(die: string, flags: string) {
    const project = mkdtempSync(join(cluster.folder, 'project-'))
    const marker = `${project}-died`
    copyFileSync(script('saves_on_main.py'), join(project, 'train.py'))
    const args = ['train', 'train.py', '--embedded', '--python', python, ...flags.split(' '), '--die', die, '--marker', marker]
    const { child, output } = cluster.command(args, {}, ['env', '-C', project])
    await ended(child)
    if (child.exitCode !== 0 || !existsSync(marker)) throw new Error(output())
    const isRight = (name: string) => existsSync(join(project, name)) && distance(join(project, name), join(stock, name)) < 1e-5
    return { project, output: output(), saved: [0, 1, 2].filter(epoch => isRight(`epoch-${epoch}.json`)) }
  }

  for (const [name, die, flags, epochs] of [
    ['before the last save', 'before 2', '--trainers 2 --', [0, 1, 2]],
    ['right after the save of the only epoch', 'after 0', '--trainers 2 -- --epochs 1', [0]],
    ['before an earlier save', 'before 1', '--trainers 3 --', [0, 1, 2]],
    ['before a break', 'before 1', '--trainers 2 -- --break-after 1', [0, 1]],
    ['in one of two sharded replicas', 'before 2', '--trainers 4 --shard 2 --', [0, 1, 2]]
  ] as const) {
    await t.test(`the code is repeated after a death ${name}`, async t => {
      const { output, saved } = await train(die, flags)
      t.same(saved, epochs)
      t.match(output, REPEATED)
    })
  }

  await t.test('with local steps, the code after the last round is repeated', async t => {
    const { project } = await train('before 2', '--trainers 2 --strategy local-sgd --strategy-option h=5 --')
    t.ok(existsSync(join(project, 'epoch-2.json')))
  })

  await t.test('a death in the step after a save loses nothing', async t => {
    const { output, saved } = await train('in 1', '--trainers 2 --')
    t.same(saved, [0, 1, 2])
    t.notMatch(output, 'the main trainer was lost')
  })
})
