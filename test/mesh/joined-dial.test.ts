import { once } from 'node:events'
import { type AddressInfo, createServer } from 'node:net'
import { noise } from '@chainsafe/libp2p-noise'
import { tcp } from '@libp2p/tcp'
import { multiaddr } from '@multiformats/multiaddr'
import { createLibp2p } from 'libp2p'
import t from 'tap'
import { enableParallelDialing } from '../../mesh/dialing.ts'

t.test('a dial that joins a running one has the same limit', async t => {
  const silent = createServer(socket => socket.on('error', () => {}).resume()).listen(0, '127.0.0.1')
  await once(silent, 'listening')
  const libp2p = await createLibp2p({ transports: [tcp()], connectionEncrypters: [noise()] })
  t.teardown(async () => {
    await libp2p.stop()
    silent.close()
  })
  enableParallelDialing(libp2p, 200)
  const address = multiaddr(`/ip4/127.0.0.1/tcp/${(silent.address() as AddressInfo).port}`)
  const dial = () => libp2p.dial(address).catch(error => error.message)
  const first = dial()
  await Promise.race([once(silent, 'connection'), first])
  t.equal(await dial(), await first)
})
