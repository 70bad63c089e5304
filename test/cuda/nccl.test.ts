// The ONNX engine's exchange on the devices, between processes that stand in for the trainers of a node.
import t from 'tap'
import { TAIL } from '../../training/engines/arenas.ts'
import type { runCollectives } from './nccl-cases.ts'
import { StandInGpus, type StandInOptions, skip } from './stand-in.ts'

const cases = new URL('./nccl-cases.ts', import.meta.url)

t.test('the collectives sum every float once, and copy only the slice of their member', { skip }, async t => {
  const folder = t.testdir()
  const gpus = new StandInGpus(folder, { count: 3, copyAll: true })
  const run = (rank: number) =>
    gpus.call<Awaited<ReturnType<typeof runCollectives>>>(cases, 'runCollectives', { folder, rank, size: 3 }, rank)
  const members = await Promise.all([0, 1, 2].map(run))
  for (const [rank, member] of members.entries()) {
    const { start, end } = member
    const sliceTimes = (factor: number) => member.scattered.map((_, i) => (i >= start && i < end ? factor * (i + 1) : -1))
    const bytes = 4 * (end - start)
    t.has(member, { library: 'nccl', known: [3, 3] }, `rank ${rank} sums the known vector`)
    t.same(member.scattered, sliceTimes(111), 'reduceScatter delivers its slice of the sum, and nothing else')
    t.same(member.withoutRankOne, sliceTimes(101), 'a member without samples adds zeros')
    t.same(member.afterAllreduce, sliceTimes(3 * 111), 'allreduce leaves the sum on all three devices')
    t.same(member.afterAllGather, sliceTimes(3), "allGather leaves the host's slice on all three, also in a later group")
    const rest = 4 * (member.scattered.length + TAIL) - bytes
    t.same(member.pinned, [bytes, -bytes, bytes, rest], "a group pins only the member's slice, until the host needs the whole arena")
    t.has(member.allreduceCounts, { bytesToDevice: 0, bytesFromDevice: 0, reported: [0, 0], synchronizations: 1, launches: 1 })
    t.has(member.twoLevelCounts, { bytesToDevice: bytes, bytesFromDevice: bytes, reported: [bytes, bytes], synchronizations: 4 })
  }
  t.same(members[0].deserted, { error: 'the NCCL group was closed', aborts: 1 }, 'closing the group ends a collective that waits')
})

t.test('the engine says why a group does not form, and remains usable', { skip }, async t => {
  const folder = t.testdir()
  const errorsOf = (options: StandInOptions, faults: string[]) =>
    new StandInGpus(folder, options).call<string[]>(cases, 'failToOpen', { folder, rank: 0, size: 2, faults })
  const [[absent], [refused, late]] = await Promise.all([errorsOf({ nccl: 'absent' }, ['']), errorsOf({}, ['refuses', 'hangs'])])
  t.match(absent, /^NCCL could not be loaded \(libnccl\.so\.2: .*\); install it, or add .* to LD_LIBRARY_PATH$/)
  t.equal(refused, 'ncclCommInitRank failed: unhandled system error: no space left in /dev/shm')
  t.equal(late, 'NCCL did not connect 2 GPUs within 0.2 s')
})
