// A trainer that always crashes at the same step, and a disk that has no room for checkpoints.
import { execFileSync, spawnSync } from 'node:child_process'
import { appendFileSync, existsSync, mkdirSync, readdirSync, rmSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, SLOW_DEVICE, spec, until, Watch } from '../../../processes/cluster.ts'

const canMount = spawnSync('unshare', ['--mount', 'mount', '-t', 'tmpfs', 'tmpfs', '/mnt']).status === 0 && process.getuid?.() === 0
const skip = canMount ? undefined : 'only root can mount a small file system'

t.setTimeout(600_000)

t.test('a trainer that always crashes at the same step fails its job after a few attempts, with the cause', async t => {
  const cluster = await Cluster.create(t)
  const NODE_OPTIONS = `${SLOW_DEVICE} --import=${new URL('../../faulty-engine.mjs', import.meta.url)}`
  const a = await cluster.join('a', [], { address: '127.0.0.1', enter: [], env: { NODE_OPTIONS, GRADMESH_TEST_CRASH_AT: '60' } })
  const { job } = await a.client.submit(spec({ trainers: 1 }))
  await new Watch(a.client, job).over
  t.match(await a.client.job(job), { state: 'failed', message: /^the job crashed 3 times soon after step \d+: .*SIGSEGV/ })
})

for (const strategy of ['allreduce', 'gossip']) {
  t.test(`${strategy}: a full disk costs a job no trainer, and the job ends once there is room`, { skip }, async t => {
    const cluster = await Cluster.create(t)
    const disk = join(cluster.folder, 'a', 'jobs')
    const a = await cluster.join('a')
    mkdirSync(disk, { recursive: true })
    execFileSync('mount', ['-t', 'tmpfs', '-o', 'size=8m,mode=700', 'tmpfs', disk])
    t.teardown(() => void execFileSync('umount', ['--lazy', disk]))
    const fill = () => t.throws(() => appendFileSync(join(disk, 'filler'), new Uint8Array(8 << 20)), { code: 'ENOSPC' })
    const { job } = await a.client.submit(spec({ strategy, trainers: 1, epochs: 3, checkpointEvery: 50 }))
    const watch = new Watch(a.client, job)
    const logged = (pattern: RegExp) => watch.events.filter(e => e.type === 'log' && pattern.test(e.message)).length
    await watch.event('a checkpoint', e => e.type === 'checkpoint')
    const [trainer] = (await a.client.status()).trainers

    fill()
    await until('the warning', () => logged(/^a checkpoint cannot be written on .+: the disk is full; the job keeps its state/) > 0)
    await until('the status to say so', async () =>
      /^no checkpoint can be written: on .+, the disk /.test((await a.client.job(job)).message ?? '')
    )
    await until('the last step', () => watch.step() === 750)
    t.match(await a.client.job(job), { state: 'running' })
    t.equal((await a.client.status()).trainers[0]?.pid, trainer!.pid)

    rmSync(join(disk, 'filler'))
    await watch.over
    t.match(await a.client.job(job), { state: 'done', step: 750, samples: 6000 })
    t.same([logged(/^a checkpoint cannot be written/), logged(/^checkpoints can be written on .+ again/)], [1, 1])
    const checkpoints = join(disk, job, 'checkpoints')
    const partial = readdirSync(checkpoints).filter(name => !existsSync(join(checkpoints, name, 'manifest.json')))
    t.same(partial, [], 'no partial checkpoint is left')
  })
}
