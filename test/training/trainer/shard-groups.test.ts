import t from 'tap'
import { answerOf } from '../../../training/platform/trusted-network.ts'
import { DeviceGroups } from '../../../training/trainer/loops/devices/device-groups.ts'
import { Generation } from '../../../training/trainer/loops/generations-core.ts'

const trusted = { trustedAddress: '127.0.0.1' }
const ANSWERS = { trusted: answerOf(trusted), plain: answerOf({}) }

/** Returns the distinct decisions of this release's trainers. Each has a node of its own, and every two are a replica. */
async function decisions(nodes: string, spec = {}, split = 'shard'): Promise<boolean[]> {
  const kinds = nodes.split(' ')
  const members = kinds.map((_, i) => ({ trainer: `${i}`, node: `${i}`, slot: `${i}/gpu:0`, part: i % 2, replica: i >> 1 }))
  const asked = members.flatMap(({ trainer, part }, i) => {
    const groups = new DeviceGroups({
      run: { part: { split, index: part, count: 2 }, job: { spec: { strategy: 'allreduce', ...spec } } },
      peers: { self: trainer, on() {} },
      reporter: { event() {} },
      network: kinds[i] === 'trusted' ? trusted : {},
      askOfDeviceGroups: async (others: string[]) => others.map(other => ANSWERS[kinds[Number(other)]])
    } as never)
    return groups.applies(new Generation({ members, resume: { step: 0, from: [] } } as never, trainer))
  })
  return [...new Set(await Promise.all(asked))]
}

t.test('the holders of all shards agree whether they form device groups', async t => {
  const four = 'trusted trusted trusted trusted'
  t.same(await decisions(four), [true])
  t.same(await decisions('trusted plain trusted trusted'), [false])
  t.same(await decisions('plain trusted trusted trusted'), [false])
  t.same(await decisions('trusted trusted'), [false], 'one replica has nothing to sum')
  t.same(await decisions(four, {}, 'pipeline'), [false])
  for (const spec of [{ exchange: 'host' }, { deterministic: true }, { strategy: 'diloco' }, { strategyOptions: { codec: 'bf16' } }]) {
    t.same(await decisions(four, spec), [false], JSON.stringify(spec))
  }
})
