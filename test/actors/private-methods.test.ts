import t from 'tap'
import { z } from 'zod'
import { actor } from '../../actors/index.ts'
import { Meshes, until } from './meshes.ts'

const Session = actor('session', {
  state: z.object({ expired: z.number().default(0) }),
  private: ['expire'],
  calls: {
    open: ({ schedule }) => schedule('expiry', { after: 0, call: 'expire' }),
    expire: ({ state }) => ++state.expired,
    expired: ({ state }) => state.expired
  }
})
const Janitor = actor('janitor', { calls: { sweep: ({ at }, key: string) => at(Session, key).call('expire') } })

t.test('a private method serves timers and other actors, and refuses programs on every node', async t => {
  const { runtimes } = await Meshes.of(t, ['a', 'b'])
  for (const runtime of runtimes) for (const type of [Session, Janitor]) runtime.register(type as typeof Session)
  for (const runtime of runtimes) {
    await t.rejects(runtime.at(Session, 'x').call('expire'), { name: 'AdmissionError', message: /"expire" of session\/x is private/ })
  }
  const session = runtimes[0]!.at(Session, 'x')
  await session.call('open')
  await until('the timer to fire', async () => (await session.call('expired')) === 1)
  t.equal(await runtimes[1]!.at(Janitor, 'j').call('sweep', 'x'), 2)
})

t.test('a misspelled private method is refused, because it would leave the real one public', async t => {
  const definition = { private: ['expier'] as never[], calls: { expire: () => 0 } }
  t.throws(() => actor('session', definition), { name: 'InvalidParametersError', message: /"expier".*its methods are: expire/ })
})
