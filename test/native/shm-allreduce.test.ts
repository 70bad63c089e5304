import t from 'tap'
import { createRng } from '../../common/index.ts'
import { ADD, createArena, createShmAllreduce, type ShmAllreduce, type ShmSlice, shmAllreduceAvailable } from '../../native/index.ts'
import { describeSharedMemory } from '../../training/collectives/native/shared-memory.ts'
import { algorithmNamed, hierarchical } from '../../training/collectives/schedules.ts'
import { sharedMemorySums, sumOrder } from '../../training/collectives/shared-memory-core.ts'
import { testSeed } from '../seed.ts'
import { addUp } from '../training/strategies/add-up.ts'

const seed = String(testSeed())
const skip = !shmAllreduceAvailable && 'no native layer'

t.comment('seed', seed)

/** Creates the arrays of `world` ranks, and each rank's side of their allreduce. */
function group(world: number, floats: number) {
  const arrays = Array.from({ length: world }, () => createArena(Math.max(1, floats) * 4).floats(0, floats))
  const sums = arrays.map((array, rank) => createShmAllreduce(array, rank, world))
  for (const [rank, sum] of sums.entries()) {
    for (const [other, theirs] of sums.entries()) if (other !== rank) sum.attach(other, theirs.share())
  }
  return { arrays, sums }
}

const bytesOf = (array: Float32Array) => new Uint8Array(array.buffer, 0, array.byteLength)

/** Waits for an allreduce to end. The timer keeps the process alive, which the allreduce does not. */
function run(sum: ShmAllreduce, slices: ShmSlice[]): Promise<void> {
  const timer = setInterval(() => {}, 1000)
  return new Promise<void>((resolve, reject) => {
    sum.run(slices, error => (error === undefined ? resolve() : reject(error)))
  }).finally(() => clearInterval(timer))
}

t.test('for every algorithm, the sum is bit-identical to the order that the slices specify', { skip }, async t => {
  const rng = createRng(seed)
  for (const algorithm of ['ring', 'halving-doubling', 'recursive-doubling', 'hierarchical']) {
    for (const [world, floats] of [
      [2, 1],
      [2, 100_003],
      [3, 50_000],
      [4, 70_001]
    ] as const) {
      const { arrays, sums } = group(world, floats)
      const slices = sumOrder(algorithmNamed(algorithm, { nodes: arrays.map(() => 'n'), length: floats }), world, floats)
      for (let round = 0; round < 2; round++) {
        for (const array of arrays) for (let i = 0; i < floats; i++) array[i] = (rng.float() - 0.5) * 2 ** rng.int(20)
        const expected = arrays.map(array => array.slice())
        addUp(slices, expected)
        await Promise.all(sums.map(sum => run(sum, slices)))
        for (const array of arrays) t.equal(Buffer.compare(bytesOf(array), bytesOf(expected[0])), 0, `${algorithm} ${world}`)
      }
      for (const sum of sums) sum.close()
    }
  }
})

t.test("a node's result is broadcast to its ranks", { skip }, async t => {
  const { arrays, sums } = group(3, 40_000)
  const before = sharedMemorySums(hierarchical(['a', 'a', 'a']), 3, 40_000, [0])
  const after = { slices: [{ owner: 0, start: 0, end: 40_000, order: [0] }] }
  for (const [rank, array] of arrays.entries()) array.fill(2 ** rank)
  await Promise.all(sums.map(sum => run(sum, before![0].slices)))
  t.ok(arrays.every(array => array.every(x => x === 7)))
  arrays[0].fill(99)
  await Promise.all(sums.map(sum => run(sum, after!.slices)))
  t.ok(arrays.every(array => array.every(x => x === 99)))
  for (const sum of sums) sum.close()
})

t.test('the log says what is reduced in shared memory, and names the option that would enable it', t => {
  t.match(describeSharedMemory([0, 1], 2, undefined), /^sums gradients in memory shared with 1 of 1 others$/)
  t.match(describeSharedMemory([0, 1], 4, 'hierarchical'), /^sums gradients in memory shared with 1 of 3 others$/)
  t.match(describeSharedMemory([0, 1], 4, undefined), /^could sum .* 1 of 3 others.*--strategy-option algorithm=hierarchical/)
  t.end()
})

t.test('bad input is refused with the input named', { skip }, async t => {
  const { arrays, sums } = group(2, 100)
  const slices = [{ owner: 0, start: 0, end: 100, order: [1, 0, ADD] }]
  t.throws(() => createShmAllreduce(new Float32Array(4), 0, 2), { name: 'InvalidParametersError', message: /arena/ })
  t.throws(() => createShmAllreduce(arrays[0].subarray(8), 0, 2), { name: 'InvalidParametersError', message: /arena/ })
  t.throws(() => createShmAllreduce(arrays[0], 2, 2), { name: 'InvalidParametersError', message: /rank 2 of 2/ })
  const gone = createArena(400)
  const detached = gone.floats()
  gone.close()
  t.throws(() => createShmAllreduce(detached, 0, 2), { name: 'InvalidParametersError', message: /arena/ })

  const alone = createShmAllreduce(arrays[0], 0, 2)
  t.throws(() => alone.run(slices, () => {}), { name: 'InvalidParametersError' }, 'no rank is attached')
  const told = sums[1].share()
  const lies = [
    { ...told, token: new Uint8Array(16) },
    { ...told, descriptor: told.arena.descriptor },
    { ...told, arena: { ...told.arena, bytes: told.arena.bytes * 2 } },
    { ...told, arena: { ...told.arena, bytes: 396 } },
    { ...told, arena: { ...told.arena, descriptor: told.descriptor } },
    { ...told, pid: 2 ** 31 - 1 }
  ]
  for (const lie of lies) t.throws(() => alone.attach(1, lie), { name: 'UnreachableError', message: /rank 1/ })
  t.throws(() => alone.attach(0, told), { name: 'UnreachableError' })
  alone.attach(1, told)
  for (const wrong of [
    [{ owner: 0, start: 0, end: 101, order: [1, 0, ADD] }],
    [{ owner: 2, start: 0, end: 100, order: [1, 0, ADD] }],
    [{ owner: 0, start: 0, end: 100, order: [1, ADD] }],
    [{ owner: 0, start: -1, end: 100, order: [1] }],
    [...slices, ...slices]
  ]) {
    t.throws(() => alone.run(wrong, () => {}), { name: 'InvalidParametersError' })
  }
  alone.run(slices, () => t.fail('it is closed'))
  t.throws(() => alone.run(slices, () => {}), { name: 'InvalidParametersError' }, 'one at a time')
  alone.close()
  t.throws(() => alone.run(slices, () => {}), { name: 'InvalidParametersError', message: /closed/ })
  for (const sum of sums) sum.close()
})

t.test('a second allreduce is refused while one is in progress, and does not disturb it', { skip }, async t => {
  const floats = 3_000_000
  const { arrays, sums } = group(2, floats)
  const slices = sumOrder(algorithmNamed('ring', { nodes: [undefined, undefined], length: floats }), 2, floats)
  for (const [rank, array] of arrays.entries()) array.fill(rank + 1)
  const all = sums.map(sum => run(sum, slices))
  for (let i = 0; i < 100; i++) {
    t.throws(() => sums[0].run([{ owner: 0, start: 0, end: i, order: [1, 0, ADD] }], () => {}), {
      name: 'InvalidParametersError',
      message: /already in progress/
    })
  }
  await Promise.all(all)
  t.ok(arrays.every(array => array.every(x => x === 3)))
  for (const sum of sums) sum.close()
})

t.test('a rank that aborts stops writing, and the others end without a sum', { skip }, async t => {
  const { arrays, sums } = group(3, 300_000)
  const slices = sumOrder(algorithmNamed('ring', { nodes: [undefined, undefined, undefined], length: 300_000 }), 3, 300_000)
  const waiting = [0, 1].map(rank => run(sums[rank], slices))
  sums[2].close()
  arrays[2].fill(5)
  await Promise.all(waiting.map(sum => t.rejects(sum, { name: 'FencedError' })))
  sums[1].close()
  arrays[1].fill(7)
  t.ok(arrays[1].every(x => x === 7))
  t.ok(arrays[2].every(x => x === 5))
  sums[0].close()
})
