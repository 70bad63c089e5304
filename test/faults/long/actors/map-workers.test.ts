// starts processes
import t from 'tap'
import { deployedMaps } from '../../../actors/map/deployed.ts'
import { spec, until } from '../../../processes/cluster.ts'

t.setTimeout(400_000)
const node = await deployedMaps(t, {
  'fenced actors': "identity: 'fenced',",
  'per-device actors': "placement: 'each-device',",
  'actors with a device': "needs: { devices: { kind: 'cpu' } },"
})

t.test('a job gets the devices of idle workers', async t => {
  t.same(
    (await node.status()).members[0]!.devices.map(({ free }) => free),
    [false, false]
  )
  const { job } = await node.submit(spec({ data: 'digits?train=64&test=16', epochs: 1, trainers: 1 }))
  await until('the job to end', async () => (await node.job(job)).state === 'done')
})
