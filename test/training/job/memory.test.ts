import t from 'tap'
import type { EligibleDevice } from '../../../jobs/index.ts'
import { checkMemory, chooseShards, type MemoryPlan, safeParameters, stageMemory } from '../../../training/job/memory.ts'
import type { ModelSizes, Size } from '../../../training/spec/parts.ts'

const trained = (count: number): Size => ({ trained: count, trainedBytes: 4 * count, frozenBytes: 0 })
const adapted = (count: number): Size => ({ trained: count / 1000, trainedBytes: count / 250, frozenBytes: 2 * count })

/** Returns the sizes of a transformer with 32 blocks, which have 96 % of its parameters. */
function transformer(count: number, size = trained): ModelSizes {
  return { whole: size(count), blocks: 32, block: size(0.03 * count), outside: size(0.04 * count), sampleBytes: 1e6 }
}

function devicesOn(node: string, kind: EligibleDevice['kind'], count: number, gigabytes?: number): EligibleDevice[] {
  return Array.from({ length: count }, () => ({ node, kind, memory: gigabytes && gigabytes * 1e9 }))
}

/** The job trains with AdamW. */
function planOf(sizes: ModelSizes, devices: EligibleDevice[], spec: Partial<MemoryPlan['spec']> = {}): MemoryPlan {
  const settings = { trainers: 'all', batch: 8, accumulate: 1, ...spec } as const
  return { spec: settings, sizes, devices, optimizerFloats: 2, holdsOptimizer: { cpu: true, gpu: true } }
}

t.test('a model that cannot fit is refused with its need and with flags that the same check accepts', async t => {
  const gpus = devicesOn('a', 'gpu', 8, 24)
  t.throws(() => checkMemory(planOf(transformer(2e9), gpus)), {
    name: 'InvalidParametersError',
    message: /^the model needs about 40.6 GB of memory for a trainer, but the largest GPU has 24.0 GB; .* --shard 2 or --pipeline 2$/
  })
  for (const spec of [{ shard: 2 }, { pipeline: 2 }]) t.same(checkMemory(planOf(transformer(2e9), gpus, spec)), [])

  const nodes = ['a', 'b', 'c', 'd'].flatMap(node => devicesOn(node, 'cpu', 4, 16))
  t.throws(() => checkMemory(planOf(transformer(2e9), nodes)), /it would fit with --pipeline 3$/, "CPU slots share their node's memory")
  t.throws(
    () => checkMemory(planOf(transformer(2e9), nodes, { shard: 4 })),
    /each of its 4 parts, but the largest node has 16.0 GB for all/
  )
  t.throws(
    () => checkMemory(planOf(transformer(2e9), devicesOn('a', 'gpu', 1, 12))),
    /add GPUs of that size and pass --shard 5 or --pipeline 4/
  )
})

t.test('a part trains at most 2³¹ parameters, however large its device is', async t => {
  const gpus = devicesOn('a', 'gpu', 8, 200)
  t.throws(
    () => checkMemory(planOf(transformer(7e9), gpus, { shard: 3 })),
    /7,000,000,000 parameters, but each of its 3 parts .* --shard 4 /
  )
  t.same(checkMemory(planOf(transformer(7e9), gpus, { shard: 4 })), [])
  t.equal(chooseShards(planOf(transformer(7e9), gpus)), 4)
  t.equal(safeParameters(gpus), 2 ** 31)
})

t.test('a job that could run gets at most a warning', async t => {
  const small = devicesOn('a', 'gpu', 1, 24)
  const warns = (plan: MemoryPlan, message: string) =>
    t.match(checkMemory(plan), [/^the model may not fit, because it needs about/], message)
  warns(planOf(transformer(1.4e9), small), 'only the estimate is too large')
  warns(planOf(transformer(2e9), small, { wait: true }), 'a larger node may join')
  warns({ ...planOf(transformer(2e9), small), holdsOptimizer: { cpu: true, gpu: false } }, 'the optimizer runs on the host')
  warns(planOf(transformer(2e9), [...small, ...devicesOn('a', 'cpu', 1, 64)]), 'a CPU can take over')
  warns(planOf(transformer(30e9, adapted), devicesOn('a', 'cpu', 1, 16)), 'a CPU can page frozen weights')
  t.same(checkMemory(planOf(transformer(2e9), [...small, ...devicesOn('b', 'gpu', 1, 80)])), [], 'one device is large enough')
  t.same(checkMemory(planOf(transformer(2e9), devicesOn('a', 'gpu', 1))), [], 'the memory is not known')
  t.same(checkMemory(planOf(transformer(2e9), [], { wait: true })), [], 'there is no device yet')
  const activations = { ...transformer(1e8), sampleBytes: 4e9 }
  t.match(checkMemory(planOf(activations, small)), [/it would fit with --batch 1 --accumulate 8, and perhaps with --recompute$/])
})

t.test('--shard auto chooses the smallest K that fits and that --trainers allows', async t => {
  const gpus = devicesOn('a', 'gpu', 8, 24)
  t.same(
    [0.5e9, 2e9, 7e9].map(count => chooseShards(planOf(transformer(count), gpus))),
    [1, 2, 8]
  )
  t.equal(chooseShards(planOf(transformer(7e9, adapted), gpus)), 1, 'frozen weights have no gradients and no optimizer state')
  t.equal(chooseShards(planOf(transformer(2e9), gpus, { trainers: 3 })), 3)
  t.equal(chooseShards(planOf(transformer(2e9), [...gpus, ...devicesOn('b', 'gpu', 8, 80)])), 2, 'every node must hold its replicas')
  t.equal(chooseShards(planOf(transformer(2e9), [...gpus, ...devicesOn('a', 'cpu', 16, 512)])), 2, 'the job will run on the GPUs')
  t.equal(chooseShards(planOf(transformer(1e9), devicesOn('a', 'cpu', 4, 50))), 2, 'four whole replicas would exceed the node')
  t.throws(() => chooseShards(planOf(transformer(1e9), [])), /none can run this job yet; give a number/)
})

t.test('the stages of a pipeline are balanced by the memory of the devices that they will get', async t => {
  const memoryOn = (devices: EligibleDevice[], stages: number) => stageMemory(planOf(transformer(1), devices), stages)?.map(n => n / 1e9)
  t.same(memoryOn([...devicesOn('a', 'gpu', 1, 12), ...devicesOn('b', 'gpu', 1, 24), ...devicesOn('b', 'cpu', 4, 64)], 2), [24, 12])
  t.same(memoryOn([...devicesOn('a', 'cpu', 2, 32), ...devicesOn('b', 'cpu', 1, 8)], 3), [16, 16, 8])
  t.equal(memoryOn(devicesOn('a', 'gpu', 2), 2), undefined)
})
