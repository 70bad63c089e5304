// Three people's twelve jobs on three nodes, of which one fills its disk and is drained, and one is killed.
import { execFileSync, spawnSync } from 'node:child_process'
import { mkdirSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, type ClusterNode, ended, jsonLines, spec, until } from '../../../processes/cluster.ts'
import { Lab, LabJob, skip as withoutPython } from '../../lab.ts'

const canMount = spawnSync('unshare', ['--mount', 'mount', '-t', 'tmpfs', 'tmpfs', '/mnt']).status === 0 && process.getuid?.() === 0
const skip = withoutPython ?? (canMount ? undefined : 'only root can mount a small file system')
const START = /start \d+ at step (\d+)/
/** Jobs have to wait for the turns of others. Only a job that never ends reaches this. */
const QUEUE_TIMEOUT_MS = 600_000

t.setTimeout(1_200_000)

t.test('every job ends in the right state, with the right reason', { skip }, async t => {
  const lab = new Lab(await Cluster.create(t))
  const disk = join(lab.cluster.folder, 'b')
  mkdirSync(disk)
  execFileSync('mount', ['-t', 'tmpfs', '-o', 'size=64m,mode=700', 'tmpfs', disk])
  t.teardown(() => void execFileSync('umount', ['--lazy', disk]))
  const start = (name: string) => lab.join(name, ['--cpus', '2'])
  await start('a')
  const [b, c] = await Promise.all([start('b'), start('c')])
  await lab.cluster.members(3)
  const member = async ({ peer }: ClusterNode) => (await lab.client.status()).members.find(member => member.peer === peer)!
  const jobsOn = async ({ client }: ClusterNode) => (await client.status()).trainers.map(trainer => trainer.job)

  const filler = await lab.run('carol', ['--where', 'at=b', '--nproc-per-node', '2'], ['--steps', '1000', '--fill'])
  await filler.logs(START)
  const gate = lab.gate('long')
  const long = (owner: string, ...args: string[]) => lab.run(owner, ['--name', args.join(' ') || 'plain'], [...gate.args, ...args])
  const crashes = await lab.run('alice', ['--max-restarts', '2'], ['--steps', '50', '--save-every', '10', '--crash-at', '25'])
  const leaks = await lab.run('bob', ['--memory', '200MB'], ['--steps', '100', '--leak'])
  const slow = await lab.run('carol', ['--slice', '1s'], ['--load', '20', '--steps', '20'])
  const limited = await lab.run('bob', ['--time-limit', '15s'], ['--steps', '100000', '--save-every', '20'])
  const submitted = await lab.client.onBehalfOf({ name: 'alice', role: 'admin' }).submit(spec({ trainers: 1, epochs: 1 }))
  const trains = new LabJob(lab, submitted.job)
  const saving = ['--save-every', '30']
  const savers = [await long('alice', ...saving), await long('bob', '--load', '8', ...saving), await long('carol', ...saving)]
  const others = [await long('alice'), await long('bob'), await long('carol', '--load', '8')]

  t.match(await filler.ended(), {
    state: 'failed',
    message: /^rank \d on .+ exited with code 1: OSError: \[Errno 28\] No space left on device/
  })
  await until('the mesh to know of the full disk', async () => (await member(b)).storageFault)
  const [largest] = (await b.client.retention()).jobs.sort((x, y) => y.bytes - x.bytes)
  t.equal(largest!.job, filler.id)
  await lab.client.removeJob(filler.id)
  await until('the disk to have room', async () => (await member(b)).storageFault === undefined)

  const end = (job: LabJob) => job.ended(QUEUE_TIMEOUT_MS)
  t.match(await end(crashes), { state: 'failed', message: /exited with code 1: RuntimeError: a bad sample in step 25/ })
  t.equal(crashes.logged(START).length, 3)
  t.match(await end(leaks), { state: 'failed', message: /used more than its 200 MB of memory/ })
  t.match(await end(limited), { state: 'stopped', message: 'stopped because it reached its time limit of 15 s' })
  t.match([await end(slow), slow.logged(START).length], [{ state: 'done', preempted: 0 }, 1])
  t.match(await end(trains), { state: 'done', samples: 2000 })

  await Promise.all([...others.map(job => job.logs(START)), ...savers.map(job => job.logs(/saved 1 file/))])
  const onC = await until('every device to be in use', async () => {
    const held = await Promise.all(lab.cluster.nodes.map(jobsOn))
    return held.flat().length === 6 ? await jobsOn(c) : undefined
  })
  const onB = await jobsOn(b)
  const drain = lab.start('root', 'drain', b.peer)
  await until('the drain to begin', () => drain.output().includes('waiting: job'))
  await c.kill()
  for (const job of savers.filter(({ id }) => onB.includes(id))) await job.logs(/the script was stopped/)
  for (const job of [...savers, ...others].filter(({ id }) => onC.includes(id)))
    await job.reaches('to wait for a device', ({ state, message = '' }) => state === 'waiting' && message.startsWith('waits for its share'))
  gate.open()

  for (const job of [...savers, ...others]) {
    const status = await end(job)
    const firstSteps = job.logged(START).map(([, step]) => Number(step))
    const what = `${status.owner}/${status.spec.name} on ${onC.includes(job.id) ? 'c' : onB.includes(job.id) ? 'b' : 'a'}, from steps ${firstSteps}`
    t.match([status, job.hasRightSum()], [{ state: 'done' }, true], what)
    if (others.includes(job)) t.equal(firstSteps.length, onC.includes(job.id) ? 2 : 1, 'it has started again only if its node was killed')
    else t.notOk(firstSteps.slice(1).includes(0), 'it has never started from the beginning again')
  }

  const waits = await until('the drained node to be empty', async () => [(await member(b)).drain!.waits].find(({ length }) => length === 1))
  t.match(waits, [/\/c .*is not running/], 'it must not stop while another node is down')
  await start('c')
  await ended(drain.child)
  t.match([drain.child.exitCode, drain.output()], [0, /may stop now\n$/])
  const usage = jsonLines((await lab.mesh('root', 'usage', '--json')).output)
  t.same(usage.map(({ owner, jobs, devices }) => [owner, jobs, devices]).sort(), [
    ['alice', 4, 0],
    ['bob', 4, 0],
    ['carol', 4, 0]
  ])
})
