import { rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, until, Watch } from '../../../processes/cluster.ts'
import { distance, mesh, runAlone, script } from '../../fixtures/attach/helpers.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const TIMEOUT_MS = 180_000
t.setTimeout(2 * TIMEOUT_MS)

t.test('a trainer with another loss stays out, at a start and at a join, and no other does', { skip, timeout: 2 * TIMEOUT_MS }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const at = (name: string) => join(cluster.folder, name)
  const start = (name: string, VALUE: string) =>
    cluster.join(name, ['--python', python, '--pass-env', 'VALUE'], { address: '127.0.0.1', enter: [], env: { VALUE } })
  const first = await start('original', '1')
  await start('other', '2')
  await cluster.members(2)
  writeFileSync(at('slow'), '')
  const file = script('disagrees.py')
  const flags = ['--json', '--detach', '--log-every', '1', '--node', at('original')]
  const { output } = await mesh(cluster, ['train', file, ...flags, '--', at('slow')])
  const job = /"job":"(\w+)"/.exec(output)?.[1] ?? ''
  t.ok(job, output)
  const watch = new Watch(first.client, job)
  const warnings = () => watch.events.flatMap(event => (event.type === 'log' && event.level === 'warn' ? event.message : []))
  const about = (text: string) => warnings().filter(warning => warning.includes(text))

  await until('the other trainer to stay out', () => about('stays out').length > 0, TIMEOUT_MS)
  // The first stage has 200 steps, and the change of stages counts as one.
  t.match(about('stays out')[0], /in step 203: its gradient of the same 4 samples differs by [\d.]+ %; .*penalty is 2 instead of 1.*seed/)
  await Promise.all([start('alike', '1'), start('unlike', '3')])
  await until('the unlike joiner to stay out', () => about('is 3 instead of 1').length > 0, TIMEOUT_MS)
  const hasTakenStepsTogether = () => {
    const start = watch.events.findLastIndex(event => event.type === 'generation')
    return watch.generations().at(-1) === 2 && watch.events.slice(start).filter(event => event.type === 'metrics').length > 2
  }
  await until('the other joiner to take steps', hasTakenStepsTogether, TIMEOUT_MS)
  rmSync(at('slow'))
  await watch.over

  t.same(about('main one'), about(' instead of 1'))
  t.same(about('have counted'), [])
  t.match(await mesh(cluster, ['fetch', '--node', at('original'), job, '--out', at('run')]), { code: 0 })
  t.ok(distance(at('run'), await runAlone(python, at('alone'), [file, '--stock'])) < 1e-6)
})
