import { readFileSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, until, Watch } from '../../../processes/cluster.ts'
import { distance, mesh, runAlone, script } from '../../fixtures/attach/helpers.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const TIMEOUT_MS = 240_000
t.setTimeout(2 * TIMEOUT_MS)

t.test('a join computes no sample twice, and a death only those of the dead trainer', { skip, timeout: 2 * TIMEOUT_MS }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const at = (name: string) => join(cluster.folder, name)
  const start = (name: string) => cluster.join(name, ['--python', python])
  const first = await start('n0')
  await start('n1')
  await cluster.members(2)
  for (const name of ['slow', 'notes']) writeFileSync(at(name), '')
  const file = script('changing_group.py')
  const args = ['--slow-while', at('slow'), '--notes', at('notes')]
  const { output } = await mesh(cluster, ['train', file, '--json', '--detach', '--node', at('n0'), '--', ...args])
  const job = /"job":"(\w+)"/.exec(output)?.[1] ?? ''
  t.ok(job, output)
  const watch = new Watch(first.client, job)

  const passes = () =>
    (readFileSync(at('notes'), 'utf8').match(/\[.*\]/g) ?? []).map(line => {
      const [pid, ...samples]: number[] = JSON.parse(line)
      return { pid, samples, step: Math.floor(samples[0] / 12) }
    })
  const pids = () => [...new Set(passes().map(pass => pass.pid))]
  const ofJoiner = (pid = pids()[2]) => passes().filter(pass => pass.pid === pid)
  const samplesOf = (some: { samples: number[] }[]) => some.flatMap(pass => pass.samples)
  await until('two trainers to take steps', () => pids().length === 2 && passes().length > 4, TIMEOUT_MS)
  const joiner = await start('n2')
  await until('the joiner to take steps', () => ofJoiner().length > 2, TIMEOUT_MS)
  await joiner.kill()
  const { step } = ofJoiner().at(-1)!
  await until('the others to go on', () => passes().at(-1)!.step > step + 1, TIMEOUT_MS)
  rmSync(at('slow'))
  await watch.over

  t.match(ofJoiner(), [{ samples: { length: 0 } }, { samples: { length: 4 } }], 'its first pass is a trial')
  const all = samplesOf(passes())
  const repeated = all.filter((sample, i) => all.indexOf(sample) < i)
  t.ok(repeated.length <= 4 && repeated.every(sample => samplesOf(ofJoiner()).includes(sample)), `the samples ${repeated} were repeated`)
  const log = JSON.stringify(watch.events)
  t.match(log, /reads the first \d+ samples of the stream before it joins/)
  t.notMatch(log, /restarting the script|resynchronized/)
  t.match(await first.client.job(job), { state: 'done', samples: 2400 })
  t.match(await mesh(cluster, ['fetch', '--node', at('n0'), job, '--out', at('run')]), { code: 0 })
  t.ok(distance(at('run'), await runAlone(python, at('alone'), [file, '--stock'])) < 1e-6)
})
