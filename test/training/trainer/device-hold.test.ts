import t from 'tap'
import { holdDevice, holdDeviceNow } from '../../../training/trainer/device-hold.ts'

t.test('only one process on a machine holds a GPU', { skip: process.platform !== 'linux' && 'only Linux has abstract names' }, async t => {
  const uuid = `GPU-test-${process.pid}`
  const release = await holdDevice(uuid)
  await t.rejects(holdDevice(uuid, { timeoutMs: 0 }), { name: 'InUseError', message: new RegExp(`holds ${uuid}`) })
  ;(await holdDevice(`${uuid}-other`))()
  t.equal(holdDeviceNow(uuid), undefined, 'nor does an actor get it')
  release()
  const now = holdDeviceNow(uuid)!
  await t.rejects(holdDevice(uuid, { timeoutMs: 0 }), { name: 'InUseError' })
  now()
  ;(await holdDevice(uuid))()
})
