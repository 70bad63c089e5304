import { once } from 'node:events'
import { mkdtemp, rm } from 'node:fs/promises'
import { createServer } from 'node:http'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import t from 'tap'
import { ControlClient } from '../../cli/control/client.ts'

t.test('if a node dies in the middle of its answer, a change has an unknown outcome', async t => {
  const folder = await mkdtemp(join(tmpdir(), 'gradmesh-cut-'))
  const socket = join(folder, 'control.sock')
  const server = createServer((request, response) => {
    request.resume().once('end', () => response.write('{"value"', () => response.socket?.end()))
  }).listen(socket)
  t.teardown(async () => {
    server.close()
    await rm(folder, { recursive: true, force: true })
  })
  await once(server, 'listening')
  const client = new ControlClient(socket)
  await t.rejects(client.actors.call('counter/a', 'add', 1), { name: 'OutcomeUnknownError', message: /in the middle of its answer/ })
  await t.rejects(client.status(), { name: 'UnreachableError' }, 'a read can be repeated')
})
