import t from 'tap'
import { NotFoundError } from '../../../common/index.ts'
import { failure, until } from '../fixtures.ts'
import { sides } from './fixtures.ts'

const none = new Uint8Array(0)

t.test('a streamed reply comes in order and waits for its reader', async t => {
  const { b, ask, answer } = await sides(t)
  let made = 0
  answer.handleStream('/test/count/1.0.0', async function* (request, { from }) {
    t.type(from, 'string')
    for (; made < 2000; made++) yield new Uint8Array(20_000).fill(request[0]! + made)
  })
  let read = 0
  let held = 0
  for await (const item of ask.stream(b.peer, '/test/count/1.0.0', new Uint8Array([5]))) {
    if (item[0] !== (5 + read) % 256 || item.byteLength !== 20_000) t.fail(`item ${read}`)
    read++
    if (read === 20) {
      // There is no signal for when the sender has stopped, but it must stop, because the buffers cannot hold 40 MB.
      await until(async () => {
        const before = made
        await new Promise(resolve => setTimeout(resolve, 100))
        held = made
        return made === before
      }, 'the sender waits')
    }
  }
  t.equal(read, 2000)
  t.ok(held < 1000, `${held} of 2000 items were made ahead of the reader`)
})

t.test('a streamed reply is complete even if its sender finished long before it was read', async t => {
  const { b, ask, answer } = await sides(t)
  answer.handle('/test/echo/1.0.0', request => request)
  let done = false
  answer.handleStream('/test/done/1.0.0', async function* (request) {
    for (let i = 0; i < request[0]!; i++) yield new Uint8Array(50_000).fill(i)
    done = true
  })
  for (const items of [4, 8, 9, 10]) {
    done = false
    const got: number[] = []
    for await (const item of ask.stream(b.peer, '/test/done/1.0.0', new Uint8Array([items]))) {
      got.push(item[0]!)
      if (got.length > 1) continue
      await until(() => done, 'all is sent')
      // Anything that is sent now arrives after it.
      for (let i = 0; i < 20; i++) await ask.request(b.peer, '/test/echo/1.0.0', new Uint8Array([i]))
    }
    t.equal(got.length, items)
  }
})

t.test('a streamed reply also ends on the sender when its reader finishes, aborts or disappears', async t => {
  const { a, b, ask, answer } = await sides(t)
  let running = 0
  let ended = 0
  answer.handleStream('/test/endless/1.0.0', async function* (_, { signal }) {
    running++
    try {
      yield new Uint8Array([1])
      await new Promise<void>(resolve => signal.addEventListener('abort', () => resolve(), { once: true }))
    } finally {
      ended++
    }
  })
  for await (const _ of ask.stream(b.peer, '/test/endless/1.0.0', none)) break
  await until(() => ended === 1, 'it ends after a break')
  const controller = new AbortController()
  const error = await failure(
    (async () => {
      for await (const _ of ask.stream(b.peer, '/test/endless/1.0.0', none, { signal: controller.signal })) controller.abort()
    })()
  )
  t.match(error, { name: 'AbortedError' })
  await until(() => ended === 2, 'it ends after an abort')
  const lost = failure(
    (async () => {
      for await (const _ of ask.stream(b.peer, '/test/endless/1.0.0', none)) a.connection(b.peer)!.abort(new Error('the cable is cut'))
    })()
  )
  t.match(await lost, { name: 'OutcomeUnknownError' })
  await until(() => ended === 3, 'it ends when the connection is lost')
  t.equal(running, 3)
})

t.test("a streamed reply delivers the earlier items and then its handler's error", async t => {
  const { a, b, ask, answer } = await sides(t)
  const handler = async function* () {
    yield new Uint8Array([1])
    throw new NotFoundError('no more')
  }
  answer.handleStream('/test/fails/1.0.0', handler)
  ask.handleStream('/test/fails/1.0.0', handler)
  for (const peer of [b.peer, a.peer]) {
    const items: number[] = []
    const error = await failure(
      (async () => {
        for await (const item of ask.stream(peer, '/test/fails/1.0.0', none)) items.push(item[0]!)
      })()
    )
    t.same(items, [1])
    t.match(error, { name: 'NotFoundError', message: 'no more' })
  }
  const unknown = await failure(ask.stream(b.peer, '/test/unknown/1.0.0', none)[Symbol.asyncIterator]().next())
  t.match(unknown, { name: 'NotFoundError' })
})

t.test('concurrent streamed replies are limited per peer and protocol, without blocking others', async t => {
  const { b, ask, answer } = await sides(t)
  answer.handleStream('/test/endless/1.0.0', async function* (_, { signal }) {
    yield new Uint8Array([1])
    await new Promise<void>(resolve => signal.addEventListener('abort', () => resolve(), { once: true }))
  })
  const iterators = Array.from({ length: 64 }, () => ask.stream(b.peer, '/test/endless/1.0.0', none)[Symbol.asyncIterator]())
  for (const next of await Promise.all(iterators.map(i => i.next()))) t.same(next.value, new Uint8Array([1]))
  t.match(await failure(ask.stream(b.peer, '/test/endless/1.0.0', none)[Symbol.asyncIterator]().next()), { name: 'OverloadedError' })
  answer.handleStream('/test/other/1.0.0', async function* () {
    yield new Uint8Array([2])
  })
  for await (const item of ask.stream(b.peer, '/test/other/1.0.0', none)) t.same(item, new Uint8Array([2]))
  await iterators[0]!.return!()
  await until(async () => {
    const iterator = ask.stream(b.peer, '/test/endless/1.0.0', none)[Symbol.asyncIterator]()
    const outcome = await iterator.next().catch(error => error)
    await iterator.return!()
    return !(outcome instanceof Error)
  }, 'there is room again')
})

t.test('a streaming handler learns for how long its reply is read', async t => {
  const { a, b, ask, answer } = await sides(t)
  for (const control of [ask, answer]) {
    control.handleStream('/test/deadline/1.0.0', async function* (_, { deadline = 0 }) {
      yield new Uint8Array([deadline])
    })
  }
  for (const peer of [a.peer, b.peer]) {
    for await (const item of ask.stream(peer, '/test/deadline/1.0.0', none, { deadline: 50 })) t.same(item, new Uint8Array([50]))
    for await (const item of ask.stream(peer, '/test/deadline/1.0.0', none)) t.same(item, new Uint8Array([0]))
  }
})
