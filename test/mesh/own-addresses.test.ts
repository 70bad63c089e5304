import { syncBuiltinESMExports } from 'node:module'
import os from 'node:os'
import t from 'tap'
import { node, together, until } from './fixtures.ts'

const { networkInterfaces } = os
t.teardown(() => {
  Object.assign(os, { networkInterfaces })
  syncBuiltinESMExports()
})

/** Makes this machine appear to have these addresses. */
function machineHas(...addresses: string[]): void {
  const entries = addresses.map(address => ({ address, family: address.includes(':') ? 'IPv6' : 'IPv4' }))
  Object.assign(os, { networkInterfaces: () => ({ all: entries }) })
  syncBuiltinESMExports()
}

t.test('addresses that a machine gains or loses while its node runs are announced', async t => {
  machineHas('127.0.0.1')
  const a = await node(t, { listen: ['/ip4/0.0.0.0/tcp/0'], mdns: false })
  const b = await node(t, { invite: a.mesh.invite() })
  await together(a, b)
  const told = () =>
    b.mesh
      .members()
      .find(m => m.peer === a.mesh.peer)!
      .addresses.map(address => address.split('/')[2])
  t.same(told(), ['127.0.0.1'])
  for (const address of ['10.1.2.3', '203.0.113.7']) {
    machineHas('127.0.0.1', address)
    await until(() => told().join() === `${address},127.0.0.1`, `the other node knows ${address}`)
  }
})

t.test('by default a node listens on IPv6 too, on the same ports when it starts again', async t => {
  machineHas('127.0.0.1', '::1', '2001:db8::7')
  const a = await node(t, { listen: undefined, mdns: false })
  const addresses = a.mesh.addresses()
  t.same(
    addresses.map(address => address.split('/')[2]),
    ['127.0.0.1', '::1', '2001:db8::7']
  )
  t.same(a.mesh.warnings, [])
  await a.end()
  const again = await node(t, { listen: undefined, mdns: false, directory: a.directory })
  t.same(again.mesh.addresses(), addresses)
})

t.test('a machine with only a loopback address is reported', async t => {
  machineHas('127.0.0.1')
  const open = await node(t, { listen: undefined, mdns: false })
  t.match(open.mesh.warnings, [/no address but loopback/])
  t.same((await node(t)).mesh.warnings, [])
})

t.test('if a machine has many addresses, those at which peers have reached it are announced first', async t => {
  machineHas(...Array.from({ length: 9 }, (_, i) => `10.1.2.${i}`), '127.0.0.2')
  const a = await node(t, { listen: ['/ip4/0.0.0.0/tcp/0'], mdns: false })
  const b = await node(t, { invite: a.mesh.invite(), peers: [a.mesh.addresses().at(-1)!] })
  await until(() => a.mesh.addresses()[0]!.startsWith('/ip4/127.0.0.2/'), 'the last address has become the first')
  await together(a, b)
})

t.test("configured addresses are announced before the machine's own, and are not listened on", async t => {
  machineHas('127.0.0.1', '172.17.0.2')
  const a = await node(t, {
    listen: ['/ip4/0.0.0.0/tcp/0'],
    announce: ['/ip4/203.0.113.7/tcp/0', '/dns4/node.example.com/tcp/4001'],
    mdns: false
  })
  const [port] = a.mesh.host.listening().map(address => address.split('/')[4])
  const own = [
    `/ip4/203.0.113.7/tcp/${port}`,
    '/dns4/node.example.com/tcp/4001',
    `/ip4/127.0.0.1/tcp/${port}`,
    `/ip4/172.17.0.2/tcp/${port}`
  ]
  t.same(
    a.mesh.addresses(),
    own.map(address => `${address}/p2p/${a.mesh.peer}`)
  )
  t.same(a.mesh.host.listening(), own.slice(2))
})
