import { hash } from 'node:crypto'
import { globSync, readFileSync, writeFileSync } from 'node:fs'
import t from 'tap'
import { snapshotChain } from '../../../../files/snapshots/names.ts'
import { type Host, Network, networkUnavailable, startMesh } from '../../../hosts/index.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const options = { skip: skip || networkUnavailable(), timeout: 400_000 }
t.setTimeout(options.timeout)

/** What a step of timed.py sleeps in one process. */
const ALONE_STEP_MS = 400
const RESULTS = ['model.safetensors', 'project-files/large.bin']

const digestOf = (host: Host, path: string) => hash('sha256', readFileSync(host.path(path)))

t.test('a command ends with its results and a true verdict, and the replicas follow', options, async t => {
  const network = new Network(t, { python })
  const [a, b] = ['a', 'b'].map(name => network.addHost(name, { megabits: 10 }))
  const [submitter, other] = await startMesh([a, b], ['--python', '--fabric', 'stream'])
  a.write({ 'project/train.py': new URL('../../fixtures/attach/timed.py', import.meta.url) })
  const output = await a.output('mesh train train.py --trainers 2 --out run', { cwd: 'project' })
  const arrived = globSync('jobs/*/snapshots/*', { cwd: other.stateDir }).map(path => path.replace(/^jobs\/\w+\//, ''))
  t.same(snapshotChain(arrived), [], 'the large file is still on its way')
  t.match(output, /^speed: the job took .* from start to end, .* alone \(estimated\)(;|$)/m)

  const [{ job }] = await submitter.client.jobs()
  const events = await Array.fromAsync(submitter.client.follow(job))
  const verdict = events.flatMap(event => (event.type === 'log' && event.verdict) || []).at(-1)!
  const aloneMs = (8000 * verdict.speedup) / verdict.samplesPerSecond
  t.ok(Math.abs(aloneMs / ALONE_STEP_MS - 1) < 0.2, `a step alone is estimated at ${aloneMs} ms`)
  t.equal(verdict.maxSpeedup, undefined)
  t.same((await submitter.client.retention()).jobs[0].kept, [], 'the job counts as fetched')

  const expected = RESULTS.map(name => digestOf(a, `project/run/${name}`))
  for (const name of ['run/model.safetensors', 'large.bin']) writeFileSync(a.path(`project/${name}`), 'edited', { flag: 'r+' })
  t.equal(digestOf(a, 'project/run/project-files/large.bin'), expected[1])

  const leaving = a.output('mesh leave')
  for (const host of [a, b]) host.limit(50)
  await leaving
  await submitter.command.ended
  await b.output(`mesh fetch ${job} --out fetched`)
  const fetched = RESULTS.map(name => digestOf(b, `fetched/${name}`))
  t.same(fetched, expected, 'the node has waited for the copies before it left, and no edit has reached them')
})

t.test("a failed command brings the main trainer's last files, although another trainer has reported the error first", options, async t => {
  const network = new Network(t, { python })
  const [a, b] = ['a', 'b'].map(name => network.addHost(name))
  await startMesh([a, b], ['--python'])
  a.write({ 'project/train.py': new URL('../../fixtures/attach/diverges_after_saving.py', import.meta.url) })
  const { text } = await a.start('mesh train train.py --trainers 2 --out run', { cwd: 'project' }).ended
  t.match(text, /the script wrote last\.bin in the project\n.*diverged at step 6/)
  for (const path of ['project/last.bin', 'project/run/project-files/last.bin']) t.equal(readFileSync(a.path(path))[0], 5, path)
})
