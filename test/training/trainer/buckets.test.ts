// starts processes
// Ranks that sum different buckets would wait for each other for ever, so all must reach the same decision.
import t, { type Test } from 'tap'
import { strategyNamed } from '../../../training/strategies/index.ts'
import { agreeOnBuckets } from '../../../training/trainer/loops/exchange/buckets.ts'
import { offerBuckets } from '../../../training/trainer/network/ask-peers.ts'
import { createTrainer, until } from '../../mesh/bulk/hosts.ts'

type Rank = Parameters<typeof agreeOnBuckets>[0] | 'silent'

/** Returns the buckets that each rank of this release uses. */
async function agree(t: Test, ranks: Rank[]): Promise<number[][]> {
  const trainers = await Promise.all(ranks.map(() => createTrainer()))
  t.teardown(() => Promise.all(trainers.map(({ stop }) => stop())))
  const answers = await Promise.all(trainers.map(({ host }, i) => (ranks[i] === 'silent' ? undefined : offerBuckets({ libp2p: host }))))
  for (const [i, { host }] of trainers.entries()) for (const other of trainers.slice(i + 1)) await host.dial(other.host.getMultiaddrs())
  for (const { host } of trainers) await until(() => host.getConnections().length >= ranks.length - 1)
  const others = (i: number) => trainers.toSpliced(i, 1).map(({ peer }) => peer)
  const signal = AbortSignal.timeout(60_000)
  return await Promise.all(ranks.flatMap((rank, i) => (rank === 'silent' ? [] : agreeOnBuckets(rank, answers[i], others(i), signal))))
}

const gpu = { buckets: [20, 0], choseBuckets: true }

t.test('buckets that the engines have chosen are used only if every rank has the same', async t => {
  t.same(await agree(t, [gpu, gpu]), [gpu.buckets, gpu.buckets])
  t.same(await agree(t, [gpu, gpu, {}]), [[0], [0], [0]], 'beside a CPU')
  t.same(await agree(t, [gpu, { ...gpu, buckets: [30, 0] }]), [[0], [0]], 'beside a GPU with other buckets')
})

t.test('buckets that the job has asked for need no agreement', async t => {
  t.same(await agree(t, [{ buckets: [20, 0] }, 'silent']), [[20, 0]])
})

t.test('an engine may choose buckets only for a plain allreduce without --stages', async t => {
  const allreduce = strategyNamed('allreduce')
  const accepts = (options: Record<string, unknown>) => allreduce.acceptsBuckets!(allreduce.create(options))
  t.same([{}, { algorithm: 'ring' }].map(accepts), [true, true])
  for (const options of [{ stages: 1 }, { stages: 2 }, { codec: 'fp16' }, { aggregate: 'median' }, { 'backup-workers': 1 }])
    t.equal(accepts(options), false, JSON.stringify(options))
})
