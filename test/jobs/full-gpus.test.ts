import t from 'tap'
import { LeaseTable } from '../../actors/placement/lease-table.ts'
import { silentLogger } from '../../common/index.ts'
import type { Device } from '../../mesh/index.ts'
import { FullGpus, fullGpuPercent } from '../../node/full-gpus.ts'

const devices = [0, 1].map((i): Device => ({ id: `gpu:${i}`, uuid: `GPU-${i}`, kind: 'gpu', name: 'A', memory: 100, providers: ['cuda'] }))

function nodeWith(used: (number | undefined)[]) {
  const leases = new LeaseTable({ devices: () => devices })
  const measure = async () => new Map(used.map((memoryBytes, i) => [`GPU-${i}`, { memoryBytes }]))
  const gpus = new FullGpus({ devices, percent: 80, leases, measure, logger: silentLogger })
  return { leases, free: () => gpus.check().then(() => leases.free()) }
}

t.test('a GPU is not leased while another program fills it, even if a measurement fails', async t => {
  const used: (number | undefined)[] = [95, 20]
  const { leases, free } = nodeWith(used)
  t.same(await free(), ['gpu:1'])
  t.throws(() => leases.lease('gpu:0', 'job a'), /held by another program/)
  used[0] = undefined
  t.same(await free(), ['gpu:1'])
  used[0] = 5
  t.same(await free(), ['gpu:0', 'gpu:1'])
})

t.test("the memory of the node's own trainer does not count, also just after its end", async t => {
  const { leases, free } = nodeWith([95, 0])
  const checking = free()
  const lease = leases.lease('gpu:0', 'job a')
  await checking.then(free)
  t.same(leases.held(), { 'gpu:0': 'job a' })
  lease.release()
  t.same([await free(), await free()], [['gpu:0', 'gpu:1'], ['gpu:1']])
})

t.test('the limit must be a percentage', async t => {
  t.equal(fullGpuPercent('50'), 50)
  for (const text of ['0.5', 'half', '101']) t.throws(() => fullGpuPercent(text), { exitCode: 2 })
})
