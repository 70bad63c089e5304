import t from 'tap'
import { actor, embed, InvalidParametersError, NotFoundError, OverloadedError } from '../../index.ts'
import { Echo, Relay } from '../actors/echo.ts'

t.test('a program starts actors in processes of their own and leases devices, as training does', async t => {
  const node = await embed({ trainers: 1 })
  t.teardown(() => node.close())
  t.throws(() => node.spawn(Echo, 'e', { greeting: 'hello' }), InvalidParametersError, 'its kind is to be registered')
  for (const type of [Echo, Relay]) node.register(type)
  const exits: boolean[] = []
  const echo = node.spawn(Echo, 'e', { greeting: 'hello' }, { env: { GREETED: 'yes' }, onExit: (_, final) => exits.push(final) })
  t.equal(await echo.call('echo', 'world', { deadline: 60_000 }), 'hello world')
  t.equal(await node.at(Echo, 'e', { node: node.peer }).call('relay', 'loud'), 'LOUD')
  await t.rejects(echo.call('fail', null), { name: 'ActorError', message: 'echo/e.fail threw RangeError: out of range' })
  t.throws(() => node.spawn(Echo, 'e'), InvalidParametersError, 'it runs already')
  t.throws(() => node.spawn(actor('plain', { calls: {} }), 'e'), InvalidParametersError)
  await echo.end()
  await t.rejects(echo.call('echo', 'late'), { name: 'UnreachableError' })
  t.same(exits, [])

  const [device] = (await node.status()).devices
  const lease = node.lease(device!.id, 'a program')
  t.throws(() => node.lease(device!.id, 'another'), { name: OverloadedError.name, message: /held by a program/ })
  t.throws(() => node.lease('none', 'another'), NotFoundError)
  lease.release()
  node.lease(device!.id, 'another').release()
})
