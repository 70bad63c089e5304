// starts processes
import { existsSync, mkdirSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster } from '../../../processes/cluster.ts'
import { distance, mesh, runAlone, script } from '../../fixtures/attach/helpers.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
t.setTimeout(300_000)

t.test('a job that loses a trainer in job.mean repeats its steps, and ends like one process', { skip }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  await cluster.join('a', ['--cpus', '2', '--python', python])
  const at = (name: string) => join(cluster.folder, name)
  const marker = at('markers/.die.lock')
  mkdirSync(at('markers'))
  writeFileSync(marker, '')
  const flags = ['--node', at('a'), '--trainers', '2', '--checkpoint-every', '4', '--out', at('run')]
  const { code, output } = await mesh(cluster, ['train', script('lost_mean.py'), ...flags, '--', at('markers')])
  t.equal(code, 0, output)
  t.notOk(existsSync(marker), 'a trainer has died')
  t.equal(output.match(/returns to step/g)?.length, 1)
  t.match(output, /a trainer was lost during job\.mean/)
  const difference = distance(at('run'), await runAlone(python, at('alone'), [script('lost_mean.py'), at('markers')]))
  t.ok(difference < 1e-5, `the difference is ${difference}`)
})
