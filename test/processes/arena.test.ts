// starts processes
// An arena exists exactly as long as some process has it open, even if processes are killed. It has no file name that could leak.
import { type ChildProcess, fork } from 'node:child_process'
import { once } from 'node:events'
import { readdirSync, readlinkSync } from 'node:fs'
import { fileURLToPath } from 'node:url'
import t from 'tap'
import { NotFoundError } from '../../common/index.ts'
import { arenasAvailable, createArena, nativeReport, openArena, type SharedArena } from '../../native/index.ts'

const skip = arenasAvailable && process.platform === 'linux' ? false : `no arenas between processes here: ${nativeReport().problem}`

const holder = async (shared: SharedArena | 'make'): Promise<{ child: ChildProcess; arena: SharedArena }> => {
  const child = fork(fileURLToPath(new URL('./arena-holder.ts', import.meta.url)))
  t.teardown(() => child.kill('SIGKILL'))
  child.send(shared)
  const [arena] = (await once(child, 'message')) as [SharedArena]
  return { child, arena }
}

const kill = async (child: ChildProcess) => {
  const exited = once(child, 'exit')
  child.kill('SIGKILL')
  await exited
}

/** Whether a process has the memory of this name open. */
const hasOpen = (pid: number, id: string) =>
  readdirSync(`/proc/${pid}/fd`).some(fd => {
    try {
      return readlinkSync(`/proc/${pid}/fd/${fd}`).includes(id)
    } catch {
      return false
    }
  })

t.test('memory outlives its creator, killed or not, while another process has it open', { skip }, async t => {
  const { child, arena } = await holder('make')
  const mine = openArena(arena)
  t.equal(mine.floats()[1], 42)
  await kill(child)
  t.equal(mine.floats()[1], 42)
  mine.floats().fill(7)
  t.throws(() => openArena(arena), NotFoundError, 'by way of the dead process it is not found')
  const again = openArena(mine.share())
  t.equal(again.floats()[1], 7)
  again.close()
  mine.close()
  t.notOk(hasOpen(process.pid, arena.id))
})

t.test('a process that is killed with an open arena leaves nothing in memory or in any file system', { skip }, async t => {
  const named = readdirSync('/dev/shm').filter(name => name.includes('gradmesh') || name.startsWith('gm-'))
  const mine = createArena(1 << 20)
  const { child, arena } = await holder(mine.share())
  t.equal(arena.id, mine.id)
  t.equal(mine.floats()[1], 42, 'what the other wrote is here')
  t.ok(hasOpen(child.pid!, mine.id))
  await kill(child)
  t.ok(hasOpen(process.pid, mine.id))
  mine.close()
  t.notOk(hasOpen(process.pid, mine.id), 'the last descriptor is gone')
  t.same(
    readdirSync('/dev/shm').filter(name => name.includes('gradmesh') || name.startsWith('gm-')),
    named
  )
})

t.test('a process can exit with links and allreduces open, whatever their threads are doing', { skip }, async t => {
  const script = `
    const { ADD, createArena, createShmAllreduce, createShmLink } = await import('./native/index.ts')
    const token = new Uint8Array(16)
    const links = [createShmLink(65536, token), createShmLink(65536, token)]
    for (const [i, link] of links.entries()) link.attach(process.pid, links[1 - i].fd, 65536, token, () => {})
    const arrays = [0, 1].map(() => createArena(4000).floats(0, 1000))
    const sums = arrays.map((array, rank) => createShmAllreduce(array, rank, 2))
    for (const [i, sum] of sums.entries()) sum.attach(1 - i, sums[1 - i].share())
    sums[0].run([{ owner: 0, start: 0, end: 1000, order: [1, 0, ADD] }], () => {})
    for (let i = 1; i < 100; i++) links[0].publish(i)`
  const child = fork(fileURLToPath(new URL('../../native/index.ts', import.meta.url)), [], {
    execArgv: ['--input-type=module', '--eval', script],
    cwd: fileURLToPath(new URL('../..', import.meta.url))
  })
  t.teardown(() => child.kill('SIGKILL'))
  child.disconnect()
  t.same(await once(child, 'exit'), [0, null])
})
