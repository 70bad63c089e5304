import t from 'tap'
import type { Device } from '../../mesh/index.ts'
import { availableCores } from '../../native/index.ts'
import { embeddedDevices } from '../../node/embedded-devices.ts'
import type { JobSpec } from '../../node/service-types.ts'

const device = (id: string, ...providers: string[]): Device => ({ id, kind: id.slice(0, 3) as 'gpu' | 'cpu', name: id, providers })

/** A machine with three GPUs, the last of which cannot run a session. */
async function find({ gpus = 3, cpus }: { gpus?: number; cpus: number }): Promise<Device[]> {
  const slots = Array.from({ length: cpus }, (_, i) => device(`cpu:${i}`, 'cpu'))
  return gpus === 0 ? slots : [device('gpu:0', 'cuda'), device('gpu:1', 'cuda'), ...slots, device('gpu:2')]
}

t.test('an embedded mesh uses GPUs only if every required trainer gets a working one', async t => {
  const ids = async (trainers: JobSpec['trainers'], kind?: 'gpu' | 'cpu') =>
    (await embeddedDevices({ trainers, ...(kind && { device: kind }) }, find)).map(({ id }) => id)
  const cores = availableCores()
  const slots = Array.from({ length: cores }, (_, i) => `cpu:${i}`)
  t.same(await ids(1), ['gpu:0', 'cpu:0'])
  t.same(await ids(3), ['cpu:0', 'cpu:1', 'cpu:2'])
  t.same(await ids('all'), ['gpu:0', 'gpu:1', ...slots], 'however many cores there are')
  t.same(await ids({ min: 2, max: 4096 }), ['gpu:0', 'gpu:1', ...(cores < 2 ? ['cpu:0', 'cpu:1'] : slots)])
  t.same(await ids({ min: 1, max: 1 }), ['gpu:0', 'cpu:0'])
  t.equal((await ids('all', 'cpu')).length, cores, 'one a core')
  t.equal((await ids({ min: 1, max: 4096 }, 'cpu')).length, cores)
  t.equal((await ids({ min: cores + 1, max: 4096 }, 'cpu')).length, cores + 1)
  t.equal((await embeddedDevices({ trainers: 'all', device: 'cpu', threads: cores }, find)).length, 1, 'threads take the place of slots')
  t.same(await ids(1, 'cpu'), ['cpu:0'], 'no GPU is used if the CPU is requested')
  t.same(await ids(1, 'gpu'), ['gpu:0'])
  t.same(await ids(2, 'gpu'), ['gpu:0', 'gpu:1'])
})
