import { once } from 'node:events'
import { type AddressInfo, connect, createServer } from 'node:net'
import { join } from 'node:path'
import t from 'tap'
import { writeKeyFile } from '../../mesh/admission/index.ts'
import { Connections, type ConnectionsInit } from '../../mesh/connections.ts'
import { openState } from '../../mesh/index.ts'
import { folder, node, recorder, together, until } from './fixtures.ts'

t.test('a node with a full disk keeps running, and reports that it cannot save addresses', async t => {
  const logger = recorder()
  const full = () => {
    throw new Error('database or disk is full')
  }
  const remembered = { get: () => new Uint8Array(1), put: full, delete: full }
  const connections = new Connections({ logger, remembered, lost: new Map() } as unknown as ConnectionsInit)
  connections.remember('a', ['/ip4/127.0.0.1/tcp/1'])
  connections.forget('a')
  t.match(logger.lines, [/^warn .*disk is full$/, /^warn .*disk is full$/])
})

t.test('a peer that was given without its id is redialed at that address when it is lost', async t => {
  const keyFile = join(folder(t), 'key')
  writeKeyFile(keyFile)
  const a = await node(t, { keyFile })
  const portOf = (n: typeof a) => Number(n.mesh.addresses()[0]!.split('/')[4])
  // This stands in for a DNS name or a router that leads to the node's current address.
  let port = portOf(a)
  const router = createServer(socket => {
    const onward = connect(port, '127.0.0.1')
    for (const end of [socket, onward]) end.on('error', () => {})
    socket.pipe(onward).pipe(socket)
  }).listen(0, '127.0.0.1')
  t.teardown(() => router.close())
  await once(router, 'listening')
  const b = await node(t, { keyFile, peers: [`/ip4/127.0.0.1/tcp/${(router.address() as AddressInfo).port}`] })
  await together(a, b)
  await a.end()
  await until(() => b.mesh.connected().length === 0, 'it is lost')
  const state = openState(a.directory)
  state.kv('listen').delete('port')
  const remembered = state.kv(`addresses/${a.mesh.name}`)
  for (const [peer] of remembered.entries()) remembered.delete(peer)
  state.close()
  const again = await node(t, { directory: a.directory })
  port = portOf(again)
  await together(again, b)
  t.equal(again.mesh.peer, a.mesh.peer)
})
