import { setImmediate as nextTurn } from 'node:timers/promises'
import t from 'tap'
import { HeldCheckpoints } from '../../../training/trainer/session/held-checkpoints.ts'

function holding(bytes: number) {
  const copies: (() => void)[] = []
  const events: string[] = []
  const held = new HeldCheckpoints(bytes, () => new Promise(resolve => copies.push(resolve)), t.error)
  const add = (name: string) =>
    held.add({ name, offer: async () => void events.push(name), discard: async () => void events.push(`no ${name}`) })
  const endCopy = () => nextTurn(copies.shift()!())
  return { held, events, add, endCopy }
}

t.test('a checkpoint is offered only after a copy that has begun later than it was written', async t => {
  const { events, add, endCopy } = holding(1000)
  for (const name of ['1', '2', '3']) await add(name)
  t.same(events, [])
  await endCopy()
  t.same(events, ['1'])
  await endCopy()
  t.same(events, ['1', '2', '3'])
})

t.test('large checkpoints do not pile up behind a slow copy, and the end of a job does not wait for it', async t => {
  const { held, events, add } = holding(2 ** 30)
  for (const name of ['1', '2', '3', '4']) await add(name)
  await held.release()
  t.same(events, ['no 2', 'no 3', '1', '4'])
})
