import type { ConnectionEncrypter, MultiaddrConnection } from '@libp2p/interface'
import { multiaddrConnectionPair } from '@libp2p/utils'
import { yamux } from '@libp2p/yamux'
import t from 'tap'
import { coalescingEncrypter } from '../../mesh/coalescing-encrypter.ts'
import { sides } from './control/fixtures.ts'
import { until } from './fixtures.ts'

/** Creates both ends of a connection, the first of which coalesces its writes, and collects the messages that the second receives. */
async function ends(): Promise<{ near: MultiaddrConnection; far: MultiaddrConnection; messages: number[][] }> {
  const [near, far] = multiaddrConnectionPair()
  const plain = { protocol: '/plain/1.0.0', secureOutbound: async connection => ({ connection }) } as ConnectionEncrypter
  await coalescingEncrypter(() => plain)(undefined).secureOutbound(near)
  const messages: number[][] = []
  far.addEventListener('message', ({ data }) => messages.push([...data.subarray()]))
  return { near, far, messages }
}

t.test('the writes of one event-loop turn become one message, in order', async t => {
  const { near, messages } = await ends()
  near.send(new Uint8Array([1]))
  void Promise.resolve()
    .then(() => near.send(new Uint8Array([2])))
    .then(() => process.nextTick(() => near.send(new Uint8Array([3]))))
  await until(() => messages.length > 0, 'a message')
  near.send(new Uint8Array([4]))
  await until(() => messages.length > 1, 'another')
  t.same(messages, [[1, 2, 3], [4]])
})

t.test('large writes are sent immediately, and closing a connection flushes it', async t => {
  const { near, far, messages } = await ends()
  const large = new Uint8Array(100_000).fill(7)
  near.send(large)
  near.send(new Uint8Array([8]))
  await near.close()
  await until(() => far.status !== 'open', 'the end')
  t.same(messages.flat(), [...large, 8])
  t.equal(near.send(new Uint8Array([9])), true, 'what comes later is lost')
})

t.test('a stream that is opened while its connection closes does not end the process', async t => {
  const uncaught: Error[] = []
  const onUncaught = (error: Error) => uncaught.push(error)
  process.on('uncaughtException', onUncaught)
  t.teardown(() => process.off('uncaughtException', onUncaught))
  for (const gathers of [true, false]) {
    uncaught.length = 0
    const connection = closing()
    const plain = { protocol: '/plain/1.0.0', secureOutbound: async connection => ({ connection }) } as ConnectionEncrypter
    if (gathers) await coalescingEncrypter(() => plain)(undefined).secureOutbound(connection as never)
    await yamux()()
      .createStreamMuxer(connection as never)
      .createStream()
    await new Promise(resolve => setImmediate(resolve))
    connection.dispatchEvent(new Event('close'))
    t.equal(uncaught.length, gathers ? 0 : 1, gathers ? 'over ours' : 'once yamux catches it itself, mesh/coalescing-encrypter.ts need not')
  }
})

t.test('what has arrived is read to its end without an exception', async t => {
  const { b, ask, answer } = await sides(t)
  answer.handle('/test/echo/1.0.0', request => request)
  const echo = () => ask.request(b.peer, '/test/echo/1.0.0', new Uint8Array(100))
  await echo()
  const made: string[] = []
  const original = globalThis.RangeError
  t.teardown(() => {
    globalThis.RangeError = original
  })
  globalThis.RangeError = new Proxy(original, {
    // The decoder calls it as a function, without `new`.
    apply(target, _, [text]) {
      const error = target(text)
      made.push(error.stack ?? error.message)
      return error
    }
  })
  for (let i = 0; i < 20; i++) await echo()
  t.same(made, [], "each costs more than the message: see whether Noise's decoder has changed")
})

/** A connection that has just closed, and whose muxer has not been notified yet. */
function closing(): EventTarget {
  const log = Object.assign(() => {}, { trace: () => {}, error: () => {}, enabled: false, newScope: (): unknown => log })
  const send = () => {
    throw new Error('Cannot write to a stream that is closed')
  }
  const nothing = () => {}
  return Object.assign(new EventTarget(), {
    log,
    send,
    close: nothing,
    abort: nothing,
    safeDispatchEvent: nothing,
    status: 'open',
    writeStatus: 'closed',
    direction: 'outbound'
  })
}
