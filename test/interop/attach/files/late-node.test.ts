// A job ends while a host on a slow link is still fetching the shared files.
import { randomBytes } from 'node:crypto'
import { writeFileSync } from 'node:fs'
import t from 'tap'
import { Network, networkUnavailable, startMesh } from '../../../hosts/index.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip: noPython } = findPython('torch')
const skip = noPython || networkUnavailable()
const timeout = 300_000
t.setTimeout(timeout)

t.test("a job's last lines name a machine that came too late to train", { skip, timeout }, async t => {
  const network = new Network(t, { python })
  const hosts = [network.addHost('owner'), network.addHost('remote', { megabits: 4 })]
  const [owner] = hosts
  owner.write({ 'project/train.py': new URL('../../fixtures/attach/timed.py', import.meta.url), 'data.bin': '' })
  // This takes 400 seconds on the slow link.
  writeFileSync(owner.path('data.bin'), randomBytes(200e6))
  await startMesh(hosts, ['--python', python])

  const text = await owner.output('mesh train train.py --share ../data.bin', { cwd: 'project' })
  t.match(text, 'started 1 trainer on owner')
  const idle = text.split('\n').filter(line => line.includes('has not trained'))
  t.match(idle, [/^remote.* has not trained, because the job had begun before its trainer started; --trainers N/], { text })
  t.equal(idle.length, 1)
})
