import t, { type Test } from 'tap'
import { z } from 'zod'
import { type AnyDefinition, actor } from '../../../actors/index.ts'
import { testMesh } from '../../../actors/testing/index.ts'
import { show } from './model.ts'

/** `turn` runs a function as a handler. */
function subject(t: Test, definition: Omit<AnyDefinition, 'calls'>) {
  let handler: (context: any) => unknown
  const type = actor('subject', { ...definition, readonly: ['read'], calls: { write: c => handler(c), read: c => handler(c) } })
  const mesh = testMesh([type], { passivate: 'idle' })
  t.teardown(() => mesh.close())
  const turn = (code: typeof handler, key = 'a', method: 'write' | 'read' = 'write') => {
    handler = code
    return mesh.at(type, key).call(method)
  }
  return { mesh, turn }
}

t.test('what a schema does to a value is the same before and after a passivation', async t => {
  const cases: [z.ZodType, unknown, unknown][] = [
    [z.string().trim(), ' a ', 'a'],
    [z.string(), '😀'.slice(0, 1), '\ud83d'],
    [z.number().catch(3), 'text', 3],
    [z.coerce.date(), 5, new Date(5)],
    [z.number().transform(n => n * 100), 2, 2],
    [
      z.array(z.object({ n: z.number() })).transform(rows => rows.toSorted((a, b) => a.n - b.n)),
      [{ n: 2 }, { n: 1 }],
      [{ n: 1 }, { n: 2 }]
    ],
    [z.object({ first: z.number().default(1), b: z.number() }), { extra: 3, b: 2 }, { first: 1, b: 2, extra: 3 }],
    [z.object({ outer: z.object({ n: z.number().default(1) }).default({} as never) }), {}, { outer: { n: 1 } }],
    [z.map(z.string(), z.object({ n: z.number().default(1) })), new Map([['a', {}]]), new Map([['a', { n: 1 }]])]
  ]
  for (const [schema, written, expected] of cases) {
    const { mesh, turn } = subject(t, { state: z.object({ value: schema.optional() }) })
    await turn(({ state }) => void Object.assign(state, { value: written }))
    t.equal(await turn(({ state }) => show(state.value)), show(expected))
    await mesh.passivate()
    t.equal(await turn(({ state }) => show(state.value)), show(expected))
  }
})

t.test('a handler that resets the state to its default does not share it', async t => {
  const EMPTY = { items: [] as string[] }
  const { turn } = subject(t, { state: z.object({ order: z.object({ items: z.array(z.string()) }).default(EMPTY) }) })
  for (const key of ['a', 'b']) {
    await turn(({ state }) => void Object.assign(state, { order: EMPTY }), key)
    t.equal(await turn(({ state }) => state.order.items.push(key), key), 1)
  }
  t.same(EMPTY, { items: [] })
})

t.test('an object that two actors store is copied, with a warning', async t => {
  const items: string[] = []
  const { mesh, turn } = subject(t, { state: z.looseObject({}) })
  for (const key of ['a', 'b']) await turn(({ state }) => void Object.assign(state, { items }), key)
  for (const key of ['a', 'b']) t.equal(await turn(({ state }) => state.items.push(key), key), 1)
  t.match(mesh.logs, [{ level: 'warn', text: /structuredClone/ }])
})

t.test('the objects that a loop holds stay in the state through failed turns', async t => {
  const { turn } = subject(t, {
    state: z.looseObject({ rows: z.array(z.any()).default([{ n: 0 }]) }),
    async run({ state, inbox }) {
      const [row, weights, seen] = [state.rows[0], new Float32Array(1), new Map()]
      Object.assign(state, { weights, seen })
      for await (const message of inbox) {
        seen.set(++row.n, ++weights[0]!)
        await message.handle()
      }
    }
  })
  const damage = (context: any) => {
    context.state.rows.pop().n = 100
    context.state.weights.fill(100)
    context.state.seen.clear()
    context.state = { rows: 'invalid' }
  }
  await t.rejects(turn(damage), { name: 'ActorError' })
  await t.rejects(turn(() => Promise.reject(new Error('not now'))))
  t.same(await turn(({ state }) => [state.rows[0].n, state.weights[0], state.seen.size]), [3, 3, 3])
})

t.test('a turn that has frozen an object or detached a buffer is rolled back too', async t => {
  const { turn } = subject(t, { state: z.object({ list: z.any().default([1]), bytes: z.any().default(new Uint8Array([2])) }) })
  for (const spoil of [(state: any) => Object.freeze(state.list.fill(0)), (state: any) => state.bytes.buffer.transfer()]) {
    await t.rejects(turn(({ state }) => Promise.reject(new Error(String(spoil(state))))))
    t.same(await turn(({ state }) => [...state.list, ...state.bytes]), [1, 2])
  }
})

t.test('a readonly method leaves a large state unsearched, and may not change a small one', async t => {
  const { turn } = subject(t, { state: z.looseObject({}) })
  await t.rejects(
    turn(({ state }) => Object.assign(state, { n: 1 }), 'a', 'read'),
    { name: 'ActorError', message: /readonly/ }
  )
  let reads = 0
  const row = Object.defineProperty({}, 'n', { enumerable: true, get: () => Math.sign(++reads) })
  await turn(({ state }) => void Object.assign(state, { row, large: new Uint8Array(100_000) }))
  reads = 0
  t.equal(await turn(({ state }) => state.n, 'a', 'read'), undefined)
  t.equal(reads, 0)
  await turn(() => {})
  t.equal(reads, 1, 'another method compares it once')
})
