import { rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, type ClusterNode, ended, type Machine, until, Watch } from '../../../processes/cluster.ts'
import { machineWithAddon, PREVIOUS_RELEASE, releasesUnavailable } from '../../../upgrade/released-nodes.ts'
import { distance, mesh, runAlone, script } from '../../fixtures/attach/helpers.ts'
import { findPython } from '../../support/programs.ts'

const python = findPython('torch')
const skip = python.skip || releasesUnavailable
const TIMEOUT_MS = 240_000
t.setTimeout(12 * TIMEOUT_MS)

t.test('a script of the previous release passes its state to this release and back, and ends like one process', { skip }, async t => {
  t.setTimeout(4 * TIMEOUT_MS)
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const released = machineWithAddon(cluster, PREVIOUS_RELEASE)
  const start = (name: string, machine?: Machine) => cluster.join(name, ['--python', python.path], machine)
  const first = await start('first', released)
  const slow = join(cluster.folder, 'slow')
  writeFileSync(slow, '')
  // A slow step takes at least a second, so the job outlasts the waits below.
  const args = ['--epochs', '20']
  const flags = ['--name', 'job', '--detach', '--checkpoint-every', '1000000', '--log-every', '1', '--node', join(cluster.folder, 'first')]
  const words = ['train', script('plain.py'), ...flags, '--', ...args, '--slow-while', slow]
  const submission = cluster.command(words, {}, ['env', '-C', script('.')], released.launcher)
  await ended(submission.child)
  t.equal(submission.child.exitCode, 0, submission.output())
  const { job } = await first.client.job('job')
  const watch = new Watch(first.client, job)
  const trains = ({ name, peer }: ClusterNode) =>
    until(`${name} to train`, () => watch.events.some(event => event.type === 'metrics' && event.node === peer), TIMEOUT_MS)
  await trains(first)

  const upgraded = await start('upgraded')
  await trains(upgraded)
  // The drain leaves the upgraded trainer as the only one that can give the state to the next.
  await upgraded.client.drain(first.peer)
  await until('the first trainer to leave', () => watch.generations().includes(2) && watch.generations().at(-1) === 1, TIMEOUT_MS)
  await upgraded.client.drain(first.peer, { undo: true })
  await until('the first node to rejoin', () => watch.generations().at(-1) === 2, TIMEOUT_MS)
  rmSync(slow)
  await watch.over

  t.match(await first.client.job(job), { state: 'done' })
  t.equal(watch.generations().at(-1), 2)
  t.notMatch(JSON.stringify(watch.events), 'resynchronized')
  const out = join(cluster.folder, 'run')
  t.match(await mesh(cluster, ['fetch', '--node', join(cluster.folder, 'upgraded'), job, '--out', out]), { code: 0 })
  const difference = distance(out, await runAlone(python.path, join(cluster.folder, 'alone'), [script('plain.py'), ...args]))
  t.ok(difference < 1e-5, `the difference is ${difference}`)
})
