import { copyFileSync, mkdtempSync, readFileSync, rmSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, ended } from '../../../processes/cluster.ts'
import { distance, runAlone, script } from '../../fixtures/attach/helpers.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const TIMEOUT_MS = 600_000
t.setTimeout(TIMEOUT_MS)

t.test('a script that trains three times ends like the plain one', { skip, timeout: TIMEOUT_MS }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const stock = await runAlone(python, join(cluster.folder, 'stock'), [script('stages.py'), '--stock'])
  const project = mkdtempSync(join(cluster.folder, 'project-'))
  const [marker, run, weights] = [`${project}-died`, `${project}-run`, join(project, 'weights.json')]
  copyFileSync(script('stages.py'), join(project, 'train.py'))

  async function train(...args: string[]) {
    const { child, output } = cluster.command(['train', '--embedded', '--python', python, ...args], {}, ['env', '-C', project])
    await ended(child)
    if (child.exitCode !== 0) throw new Error(output())
    t.ok(distance(weights, join(stock, 'weights.json')) < 1e-5)
    return output()
  }

  const output = await train('train.py', '--trainers', '2', '--accept-differences', '--out', run, '--', marker)
  t.equal(readFileSync(marker, 'utf8'), 'joined', 'a trainer has joined in the second stage')
  t.match(output, "the script's GradScaler skips such steps")
  t.match(output, /warning: train.py:\d+: job.is_main is false/)
  const counts = [...output.matchAll(/epoch (\d): (\d+) samples committed/g)].map(([, epoch, samples]) => `${epoch}:${samples}`)
  t.same(counts, ['1:16', '2:16', '3:500', '4:9', '5:9', '6:9'])

  for (const file of [weights, join(run, 'project-files/weights.json')]) rmSync(file, { force: true })
  await train('--resume', run, '--trainers', '1')
})
