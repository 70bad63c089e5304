// Tests members whose clocks differ.
import { join } from 'node:path'
import t from 'tap'
import { writeKeyFile } from '../../mesh/index.ts'
import { failure, folder, node, recorder, together, until } from './fixtures.ts'

// The tests mostly wait for timers.
t.jobs = 6

const DAY = 86_400_000
const none = new Uint8Array(0)
const devices = [{ id: 'cpu:0', kind: 'cpu' as const, name: 'slow', providers: ['cpu'] }]

for (const [offset, there, here] of [
  [DAY, 'ahead of', 'behind'],
  [-DAY, 'behind', 'ahead of']
] as const) {
  t.test(`a node with a key whose clock is a day ${there} the others joins only once it is corrected, and both sides are told`, async t => {
    const keyFile = join(folder(t), 'key')
    writeKeyFile(keyFile)
    const [logA, logB] = [recorder(), recorder()]
    let skew: number = offset
    const a = await node(t, { keyFile, logger: logA })
    const b = await node(t, { keyFile, devices, logger: logB, peers: a.mesh.addresses(), wallClock: () => Date.now() + skew })
    await until(() => a.mesh.problems().length > 0 && b.mesh.problems().length > 0, 'both sides know of the problem')
    t.match(a.mesh.problems(), [new RegExp(`^the clock of 127.0.0.1 is 1 day ${there} this machine's clock .*correct the wrong clock`)])
    t.match(b.mesh.problems(), [new RegExp(`^the clock of 127.0.0.1 is 1 day ${here} this machine's clock`)])
    for (const { lines } of [logA, logB]) t.match(lines, [/^warn the clock of/])
    t.same([a.mesh.alive().length, b.mesh.isWaiting()], [1, true], 'it cannot be chosen for any work')
    skew = 0
    await together(a, b)
    await until(() => a.mesh.capabilities(b.mesh.peer)?.free.length === 1, 'its device is offered')
    t.same([a.mesh.problems(), b.mesh.problems(), b.mesh.isWaiting()], [[], [], false])
  })

  t.test(`a node with an invite whose clock is a day ${there} the others fails with the reason`, async t => {
    const a = await node(t)
    const error = await failure(node(t, { invite: a.mesh.invite({ ttl: 600_000 }), wallClock: () => Date.now() + offset }))
    t.match(error, { name: 'AdmissionError', exitCode: 2, message: new RegExp(`^the clock of 127.0.0.1 is 1 day ${here} `) })
    await until(() => a.mesh.problems().length === 1, 'the member knows too')
  })
}

t.test('members whose clocks are minutes apart work together; one whose clock jumps is disconnected until it is corrected', async t => {
  let ahead = 300_000
  const a = await node(t, { devices })
  const b = await node(t, { devices, hostname: 'beta', invite: a.mesh.invite(), wallClock: () => Date.now() + ahead })
  await together(a, b)
  const [here, there] = [a.mesh.peer, b.mesh.peer]
  await until(() => a.mesh.capabilities(there)?.free.length === 1 && b.mesh.capabilities(here)?.free.length === 1, 'both know the other')
  ahead = 7_200_000
  b.mesh.records.put('motto', 'x', none)
  await until(() => a.mesh.connected().length === 0 && a.mesh.problems().length > 0 && b.mesh.problems().length > 0, 'both sides know why')
  t.match(a.mesh.problems(), [/^the clock of beta \(127\.0\.0\.1\) is 2 hours ahead of/])
  ahead = 0
  b.mesh.records.put('motto', 'x', none)
  await until(() => a.mesh.records.get('motto', 'x') !== undefined, 'a record that was first written with the wrong clock is accepted')
})

t.test('a node that starts with its clock set back does not delete its saved records', async t => {
  const first = await node(t)
  first.mesh.records.put('job', 'x', none)
  await first.end()
  const logger = recorder()
  await (await node(t, { directory: first.directory, logger, wallClock: () => Date.now() - DAY })).end()
  t.match(logger.lines, [/^warn 1 of the saved records cannot be used .* 1 day in the future/])
  t.ok((await node(t, { directory: first.directory })).mesh.records.get('job', 'x'))
})
