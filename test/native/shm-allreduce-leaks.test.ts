// starts processes
// This test counts what its process holds, so it must not share the process with other tests.
import { readdirSync, readFileSync } from 'node:fs'
import t from 'tap'
import { createRng } from '../../common/index.ts'
import { createArena, createShmAllreduce, liveMappings, shmAllreduceAvailable } from '../../native/index.ts'
import { algorithmNamed } from '../../training/collectives/schedules.ts'
import { sumOrder } from '../../training/collectives/shared-memory-core.ts'
import { until } from '../processes/cluster.ts'
import { testSeed } from '../seed.ts'

const seed = String(testSeed())
const skip = !shmAllreduceAvailable && 'no native layer'

t.comment('seed', seed)

t.test('a thousand aborted generations leave no mapping, descriptor or thread', { skip }, async t => {
  const rng = createRng(seed)
  const arrays = [0, 1].map(() => createArena(80_000).floats(0, 20_000))
  const slices = sumOrder(algorithmNamed('halving-doubling', { nodes: [undefined, undefined], length: 20_000 }), 2, 20_000)
  const held = () => ({
    mappings: liveMappings(),
    shared: readFileSync('/proc/self/maps', 'utf8').split('memfd:gradmesh').length,
    descriptors: readdirSync('/proc/self/fd').length
  })
  const threads = () => readdirSync('/proc/self/task')
  const generation = () => {
    const sums = arrays.map((array, rank) => createShmAllreduce(array, rank, 2))
    sums[0].attach(1, sums[1].share())
    sums[1].attach(0, sums[0].share())
    const begun = rng.int(3)
    for (const sum of sums.slice(0, begun)) sum.run(slices, () => {})
    for (const sum of rng.int(2) === 0 ? sums : sums.reverse()) sum.close()
  }
  generation()
  const [before, threadsBefore] = [held(), new Set(threads())]
  for (let i = 0; i < 1000; i++) generation()
  t.same(held(), before)
  // Linux lists a thread for a moment after it has been joined.
  await t.resolves(until('the threads to end', () => threads().every(id => threadsBefore.has(id))))
})
