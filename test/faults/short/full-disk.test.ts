// One of three nodes has its state folder on a small file system, which is filled.
import { execFileSync, spawnSync } from 'node:child_process'
import { appendFileSync, mkdirSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, ended, jsonLines, until } from '../../processes/cluster.ts'

const canMount = spawnSync('unshare', ['--mount', 'mount', '-t', 'tmpfs', 'tmpfs', '/mnt']).status === 0 && process.getuid?.() === 0
const skip = canMount ? undefined : 'only root can mount a small file system'
const COUNTER = `import { actor } from 'gradmesh'
const state = { '~standard': { version: 1, vendor: 'test', validate: value => ({ value: { n: value?.n ?? 0 } }) } }
export const Counter = actor('counter', { state, calls: { add: ({ state }, by: number) => (state.n += by) } })`

t.setTimeout(360_000)

t.test('a full disk shows in the status, the probe, doctor and the errors of calls, until there is room again', { skip }, async t => {
  const cluster = await Cluster.create(t)
  const disk = join(cluster.folder, 'c')
  mkdirSync(disk)
  execFileSync('mount', ['-t', 'tmpfs', '-o', 'size=24m,mode=700', 'tmpfs', disk])
  t.teardown(() => void execFileSync('umount', ['--lazy', disk]))
  const mesh = async (...args: string[]) => {
    const { child, output } = cluster.command(args)
    await ended(child)
    return { code: child.exitCode, output: output() }
  }
  const a = await cluster.join('a')
  const [b, c] = await Promise.all([cluster.join('b'), cluster.join('c', ['--http', '0'])])
  await cluster.members(3)
  const { url } = await until('the HTTP server', () => jsonLines(c.output()).find(line => line.url !== undefined))
  const readiness = async () => (await (await fetch(`${url}/readyz`)).text()).trim()
  const onA = ['--node', join(cluster.folder, 'a')]
  writeFileSync(join(cluster.folder, 'counter.ts'), COUNTER)
  t.match(await mesh('deploy', join(cluster.folder, 'counter.ts'), ...onA), { code: 0 })
  const add = () => a.client.actors.call('counter/x', 'add', 1, { deadline: 30_000 })
  t.same([await add(), await readiness()], [1, 'ok'])

  t.throws(() => appendFileSync(join(disk, 'filler'), new Uint8Array(24 << 20)), { code: 'ENOSPC' })
  await until('the other members to know', async () => (await a.client.status()).members.some(member => member.storageFault))
  t.equal(await readiness(), 'cannot write')
  const { output } = await mesh('status', ...onA)
  t.match(output, /\/c \(127\.0\.0\.1\) +cannot write /)
  t.match(output, /warning: \S+\/c \(127\.0\.0\.1\) cannot write to its state folder: the disk is full/)
  t.match(await mesh('doctor', '--node', disk), { code: 1, output: /✗ state folder: \S+ cannot be written: the disk is full/ })

  await b.kill()
  const reason = /\/c \(127\.0\.0\.1\) \[cannot write: the disk is full\]/
  // The first calls may fail because of the killed node alone, or succeed in space that the database already has.
  await until('a call to give the reason', () =>
    add().then(
      () => false,
      error => reason.test(error.message)
    )
  )

  rmSync(join(disk, 'filler'))
  await until('the node to be ready', async () => (await readiness()) === 'ok')
  await until('a call to succeed', () => add().catch(() => undefined))
})
