import { once } from 'node:events'
import { connect } from 'node:net'
import { Worker } from 'node:worker_threads'
import t from 'tap'
import { admittedBy, host, newAuthority } from './fixtures.ts'

/** Listens on loopback ports without accepting. Once the backlog is full, the kernel drops new connections as a firewall would. */
async function silentPorts(t: { teardown(callback: () => unknown): void }, count: number): Promise<number[]> {
  const worker = new Worker(
    `const { parentPort, workerData } = require('node:worker_threads')
    const servers = Array.from({ length: workerData }, () => require('node:net').createServer())
    let listening = 0
    for (const server of servers) server.listen({ port: 0, host: '127.0.0.1', backlog: 1 }, () => {
      if (++listening < workerData) return
      parentPort.postMessage(servers.map(server => server.address().port))
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0)
    })`,
    { eval: true, workerData: count }
  )
  t.teardown(() => worker.terminate())
  const [ports] = (await once(worker, 'message')) as [number[]]
  for (const port of ports) {
    // A backlog of one holds two connections.
    for (let i = 0; i < 2; i++) {
      const socket = connect(port, '127.0.0.1').on('error', () => {})
      t.teardown(() => socket.destroy())
      await once(socket, 'connect')
    }
  }
  return ports
}

t.test('unresponsive addresses do not prevent reaching a peer at a good one', async t => {
  const founder = newAuthority()
  const [a, b] = [await host(t, founder), await host(t, admittedBy(founder))]
  const silent = (await silentPorts(t, 4)).map(port => `/ip4/127.0.0.1/tcp/${port}`)
  const connection = await a.connect(b.peer, [...silent, ...b.addresses()])
  t.equal(connection.remotePeer.toString(), b.peer)
})

t.test('an address that now belongs to another peer is skipped', async t => {
  const founder = newAuthority()
  const [a, b, other] = [await host(t, founder), await host(t, admittedBy(founder)), await host(t, newAuthority())]
  const taken = other.addresses()[0]!.split('/p2p/')[0]!
  const connection = await a.connect(b.peer, [taken, ...b.addresses()])
  t.equal(connection.remotePeer.toString(), b.peer)
})
