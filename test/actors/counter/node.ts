// A node process that hosts a counter. Its arguments are the state folder and an optional invite. It receives commands over IPC.
import { subscribe } from 'node:diagnostics_channel'
import type { Socket } from 'node:net'
import { z } from 'zod'
import { actor, Runtime } from '../../../actors/index.ts'
import { silentLogger } from '../../../common/index.ts'
import { openState, startMesh } from '../../../mesh/index.ts'

export const Counter = actor('counter', {
  state: z.object({ n: z.number().default(0) }),
  replicas: 5,
  calls: {
    add: ({ state }, by: number) => {
      state.n += by
      return state.n
    },
    get: ({ state }) => state.n
  }
})

/** A command from the test, whose `id` is echoed in the reply. `cut` disconnects the node, and `mend` reconnects it. */
export type Command = { id: number; type: 'add' | 'get' | 'invite' | 'alive' | 'voters' | 'view' | 'cut' | 'mend' }
export type Answer = { id: number; value?: unknown; error?: string; message?: string }

/** Tracks this process's connections, and whether it may have any. */
class Cable {
  readonly #sockets = new Set<Socket>()
  #cut = false

  constructor() {
    for (const channel of ['net.client.socket', 'net.server.socket']) {
      subscribe(channel, message => this.#opened((message as { socket: Socket }).socket))
    }
  }

  set(cut: boolean): void {
    this.#cut = cut
    if (cut) for (const socket of this.#sockets) socket.destroy()
  }

  #opened(socket: Socket): void {
    this.#sockets.add(socket)
    socket.once('close', () => this.#sockets.delete(socket))
    // This is deferred, because the code that opened the socket only listens for its end from the next tick.
    if (this.#cut) setImmediate(() => socket.destroy())
  }
}

if (process.send !== undefined) {
  const cable = new Cable()
  const [directory, invite] = process.argv.slice(2) as [string, string | undefined]
  const state = openState(directory)
  let runtime!: Runtime
  const mesh = await startMesh({
    state,
    listen: ['/ip4/127.0.0.1/tcp/0'],
    invite: invite ?? '',
    prepare: mesh => {
      runtime = new Runtime({ mesh, logger: silentLogger, store: state.kv(`actors/${mesh.name}`) })
      runtime.register(Counter)
    }
  })
  const counter = runtime.at(Counter, 'x')
  const answer = async ({ type }: Command): Promise<unknown> => {
    if (type === 'add') return await counter.call('add', 1, { deadline: 15_000 })
    if (type === 'get') return await counter.call('get', null, { deadline: 15_000 })
    if (type === 'cut' || type === 'mend') return cable.set(type === 'cut')
    const voters = runtime.voters({ actor: 'counter', key: 'x' })
    if (type === 'voters') return voters.length
    if (type === 'view')
      return { self: mesh.peer, members: mesh.members().map(m => `${m.peer} ${m.state}`), owner: runtime.owner('counter', 'x'), voters }
    return type === 'invite' ? mesh.invite() : mesh.alive().length
  }
  process.on('disconnect', () => process.kill(process.pid, 'SIGKILL'))
  process.on('message', (command: Command) => {
    answer(command).then(
      value => process.send?.({ id: command.id, value }),
      error => process.send?.({ id: command.id, error: error.name, message: error.message })
    )
  })
  process.send({ id: 0, value: mesh.peer })
}
