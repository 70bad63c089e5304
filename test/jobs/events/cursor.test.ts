import { join } from 'node:path'
import * as fc from 'fast-check'
import t from 'tap'
import { EventCursor } from '../../../jobs/events/cursor.ts'
import { Journal } from '../../../jobs/events/journal.ts'
import { testSeed } from '../../seed.ts'

const line = (node, time, message) => ({ type: 'log', level: 'info', node, time, message, printed: { device: 'cpu0', isMain: true } })

t.test('a reader that connects again gets each line once, in any merged order and with clocks that stand or jump back', async t => {
  const times = fc.array(fc.nat(5), { maxLength: 12 })
  const property = fc.property(times, times, fc.array(fc.array(fc.nat(1))), async (a, b, connections) => {
    const journals = [a, b].map((times, node) => times.map((time, i) => line(`node${node}`, time, `${i}`)))
    const cursor = new EventCursor()
    const read = []
    for (const order of [...connections, [...b.map(() => 1), ...a.map(() => 0)]]) {
      const next = [0, 0]
      read.push(...(await Array.fromAsync(cursor.read(() => order.flatMap(node => journals[node][next[node]++] ?? [])))))
    }
    return journals.every((journal, node) => JSON.stringify(read.filter(e => e.node === `node${node}`)) === JSON.stringify(journal))
  })
  await t.resolves(fc.assert(property, { seed: testSeed(), numRuns: 500 }))
})

t.test('new lines are not mistaken for those that a power cut has taken from a journal', async t => {
  const cursor = new EventCursor()
  await Array.fromAsync(cursor.read(() => [line('a', 1, 'ok'), line('a', 2, 'ok'), line('a', 2, 'ok')]))
  t.same(await Array.fromAsync(cursor.read(() => [line('a', 1, 'ok'), line('a', 9, 'ok')])), [line('a', 9, 'ok')])
})

t.test('a journal does not send the lines again that a reader has, but sends its rare events', async t => {
  const journal = new Journal(join(t.testdir(), 'events.jsonl'))
  const epoch = { type: 'epoch', job: 'job', epoch: 0, committed: 1, duplicated: 0 }
  journal.add(epoch)
  for (let i = 0; i < 3000; i++) journal.add(line('a', undefined, `größe ${i}`))
  await journal.flush()
  const since = Date.now() + 1
  while (Date.now() < since) await new Promise(setImmediate)
  journal.add(line('a', undefined, 'new'))
  await journal.close()
  journal.release()
  const read = async since => (await Array.fromAsync(journal.read({ live: false, since }))).flatMap(entry => entry?.event ?? [])
  t.same(
    (await read(since)).map(event => event.message ?? event.type),
    ['epoch', 'new']
  )
  t.equal((await read(0)).filter((event, i) => event.message === `größe ${i - 1}`).length, 3000)
})
