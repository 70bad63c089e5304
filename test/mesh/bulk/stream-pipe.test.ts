import type { Connection } from '@libp2p/interface'
import { streamPair } from '@libp2p/utils'
import t from 'tap'
import { StreamPipe } from '../../../mesh/bulk/transports/tcp/stream-pipe.ts'

t.test('pausing a stream whose connection has just ended does not throw', async t => {
  const [stream] = await streamPair()
  const pipe = new StreamPipe(stream, {} as Connection)
  const ends: unknown[] = []
  pipe.start({ data() {}, writable() {}, end: error => ends.push(error) })
  // A stream is in this state while it delivers its last data.
  stream.readStatus = 'closed'
  t.doesNotThrow(() => pipe.pause())
  stream.abort(new Error('the connection is lost'))
  t.match(ends, [{ message: 'the connection is lost' }])
})
