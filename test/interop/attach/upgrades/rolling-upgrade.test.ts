// Follows docs/deploy/upgrading.md on three hosts while a job of the previous release runs. Each mix of the two trains one epoch.
import { execFileSync } from 'node:child_process'
import { existsSync, mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import t from 'tap'
import { root } from '../../../../scripts/steps.ts'
import { type Host, Network, networkUnavailable, startMesh, startNode } from '../../../hosts/index.ts'
import { jsonLines, until } from '../../../processes/cluster.ts'
import { machineWithAddon, PREVIOUS_RELEASE, releasesUnavailable } from '../../../upgrade/released-nodes.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip: noPython } = findPython('torch', 'pytorch_lightning')
const skip = noPython || releasesUnavailable || networkUnavailable()
const PROJECT = { project: new URL('../../fixtures/rolling-upgrade', import.meta.url), 'project/history.txt': 'from before the job\n' }
const FLAGS = ['--python', python]
const TIMEOUT_MS = 180_000
/** The reference is one process of plain Python. */
const ALONE = { RANK: '0', WORLD_SIZE: '1', MASTER_ADDR: '127.0.0.1', MASTER_PORT: '29500' }
const JOBS = [
  { command: 'train', script: 'unchanged.py', flags: [], alone: {} },
  { command: 'train', script: 'attached.py', flags: [], alone: { PYTHONPATH: join(root, 'python') } },
  { command: 'run', script: 'torchrun.py', flags: ['--nnodes', '2'], alone: ALONE }
]

const folder = mkdtempSync(join(tmpdir(), 'gm-release-'))
let launcher: string
t.setTimeout(2_100_000)
t.teardown(() => rmSync(folder, { recursive: true }))
t.before(() => {
  if (skip) return
  launcher = machineWithAddon({ folder }, PREVIOUS_RELEASE).launcher!
  // The first start writes the bundles, which the user of a host cannot do.
  execFileSync(process.execPath, [launcher, '--version'])
})

function allow(epoch: number, hosts: Host[]): void {
  for (const host of hosts) host.write({ [`/tmp/allowed-${epoch}`]: '' })
}

for (const { command, script, flags, alone } of JOBS) {
  t.test(`mesh ${command} ${script} keeps its weights and its files through a rolling upgrade`, { skip, timeout: 700_000 }, async t => {
    const network = new Network(t, { python, folders: [folder] })
    const hosts = ['a', 'b', 'c'].map(name => network.addHost(name))
    const submitter = hosts[1]
    const nodes = await startMesh(hosts, FLAGS, { launcher })
    submitter.write(PROJECT)
    // A project that imports gradmesh anywhere is not adapted.
    if (script === 'unchanged.py') submitter.write({ 'project/.meshignore': 'attached.py\n' })
    const submitted = await submitter.output([launcher, command, script, ...flags, '--detach', '--json'], { cwd: 'project' })
    const { job } = jsonLines(submitted).find(record => record.job !== undefined)

    for (const [i, host] of hosts.entries()) {
      allow(i, hosts)
      const log = host.start([launcher, 'logs', job])
      await log.waitFor(new RegExp(`saved epoch ${i}`), TIMEOUT_MS)
      await log.interrupt()
      // The script of mesh run saves nothing while it waits, so only the deadline moves it.
      const deadline = command === 'run' ? ['--deadline', '1s'] : []
      await host.start([launcher, 'drain', host.name, ...deadline]).waitFor(/may stop now/, TIMEOUT_MS)
      nodes[i].command.child.kill('SIGTERM')
      t.equal((await nodes[i].command.ended).code, 0)
      nodes[i] = await startNode(host, FLAGS)
      await host.output(`mesh drain ${host.name} --undo`)
      if (command === 'run') continue
      const trains = async () => (await nodes[i].client.job(job)).members.some(({ peer }) => peer === nodes[i].peer)
      await until(`the upgraded node ${host.name} to train`, trains, TIMEOUT_MS)
    }
    allow(hosts.length, hosts)
    await submitter.start(`mesh logs ${job}`).waitFor(/^done/m, TIMEOUT_MS)
    await submitter.output(`mesh fetch ${job} --out fetched`)

    const reference = network.addHost('reference')
    reference.write(PROJECT)
    for (let epoch = 0; epoch <= hosts.length; epoch++) allow(epoch, [reference])
    await reference.output(`python ${script}`, { cwd: 'project', env: alone })
    const expected: number[] = JSON.parse(reference.read('project/weights.json'))
    for (const place of ['fetched/project-files', 'project']) {
      await until(`the results to be in ${place}`, () => existsSync(submitter.path(`${place}/weights.json`)))
      t.equal(submitter.read(`${place}/history.txt`), reference.read('project/history.txt'), place)
      const weights: number[] = JSON.parse(submitter.read(`${place}/weights.json`))
      const difference = Math.max(...expected.map((weight, i) => Math.abs(weight - weights[i])))
      t.ok(difference < 1e-5, `the weights in ${place} differ by ${difference}`)
    }
  })
}
