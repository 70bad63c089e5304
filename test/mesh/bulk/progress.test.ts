import t from 'tap'
import { createBulkEndpoint, StalledError } from '../../../mesh/bulk/index.ts'
import { ManualClock } from '../../manual-clock.ts'
import { admittedBy, host, newAuthority } from '../fixtures.ts'
import { hostilePair } from './memory-pipe.ts'

t.test('a channel stalls when no byte arrives, and never while bytes trickle in', async t => {
  const clock = new ManualClock()
  const { channel, pipe } = hostilePair({ clock })
  const socket = Object.assign(pipe, { socketBytesRead: 0 })
  let closed: Error | undefined
  channel.onClose(error => {
    closed = error
  })
  for (let i = 0; i < 20; i++) {
    socket.socketBytesRead++
    await clock.advance(9000)
  }
  t.equal(closed, undefined, 'although no frame was complete for three minutes')
  await clock.advance(6000)
  t.type(closed, StalledError)
})

t.test('a probe works between trainers that allow each other no channel, and fails when the peer is gone', async t => {
  const founder = newAuthority()
  const [a, b] = [await host(t, founder), await host(t, admittedBy(founder))]
  const endpoint = createBulkEndpoint(a.libp2p, { admitted: a.admission })
  const addresses = b.addresses()
  const probe = () => endpoint.probe(b.peer, addresses, { signal: AbortSignal.timeout(60_000) })
  await t.resolves(probe())
  await b.stop()
  await t.rejects(probe(), { name: 'UnreachableError' })
})
