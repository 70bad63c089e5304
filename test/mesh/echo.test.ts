import { setImmediate } from 'node:timers/promises'
import type { Connection } from '@libp2p/interface'
import { streamPair } from '@libp2p/utils'
import t from 'tap'
import { echo } from '../../mesh/echo.ts'

t.test('an echo on a stream that has just been closed fails only for its caller', async t => {
  const unhandled: unknown[] = []
  const record = (error: unknown) => unhandled.push(error)
  process.on('unhandledRejection', record)
  t.teardown(() => void process.off('unhandledRejection', record))
  const [stream] = await streamPair()
  await stream.close()
  const connection = { newStream: async () => stream } as unknown as Connection
  await t.rejects(echo(connection, 16, new AbortController().signal), { name: 'StreamStateError' })
  await setImmediate()
  t.same(unhandled, [])
})
