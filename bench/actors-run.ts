// The second process of bench/actors.ts. With `--serve FOLDER INVITE` it is a node of the mesh, with `--echo` a raw libp2p echo server, and
// with `--actor` an actor's process.
import { noise } from '@chainsafe/libp2p-noise'
import type { Stream } from '@libp2p/interface'
import { tcp } from '@libp2p/tcp'
import { yamux } from '@libp2p/yamux'
import { createLibp2p } from 'libp2p'
import { z } from 'zod'
import { actor, processActor, Runtime, serve } from '../actors/index.ts'
import { silentLogger } from '../common/index.ts'
import { openState, startMesh } from '../mesh/index.ts'

export const Echo = actor('echo', { calls: { echo: (_, bytes: Uint8Array) => bytes, add: (_, n: number) => n + 1 } })
export const Sleeper = actor('sleeper', {
  identity: 'soft',
  state: z.object({ n: z.number().default(0) }),
  calls: { add: ({ state }) => ++state.n }
})
export const Kept = actor('kept', { state: z.object({ n: z.number().default(0) }), calls: { add: ({ state }) => ++state.n } })
export const Apart = processActor<{ add(n: number): number }>('apart', { process: new URL(import.meta.url) })
export const RAW = '/bench/echo/1.0.0'

export async function startBenchNode(folder: string, invite: string) {
  const state = openState(folder)
  let runtime!: Runtime
  const mesh = await startMesh({
    state,
    listen: ['/ip4/127.0.0.1/tcp/0'],
    invite,
    prepare: mesh => {
      runtime = new Runtime({ mesh, logger: silentLogger, store: state.kv('actors') })
      for (const type of [Echo, Sleeper, Kept, Apart]) runtime.register(type)
    }
  })
  return { mesh, runtime }
}

/** Creates a libp2p host with a mesh's settings, but without the layers above it. */
export function rawNode(listen: string[]) {
  return createLibp2p({ addresses: { listen }, transports: [tcp()], connectionEncrypters: [noise()], streamMuxers: [yamux()] })
}

const [role, ...rest] = process.argv.slice(2)
if (process.send !== undefined && import.meta.filename === process.argv[1]) {
  if (role === '--serve') {
    process.on('disconnect', () => process.kill(process.pid, 'SIGKILL'))
    const { mesh } = await startBenchNode(rest[0]!, rest[1]!)
    process.send(mesh.peer)
  } else if (role === '--echo') {
    process.on('disconnect', () => process.exit(0))
    const host = await rawNode(['/ip4/127.0.0.1/tcp/0'])
    await host.handle(RAW, (stream: Stream) => {
      stream.addEventListener('message', ({ data }) => void stream.send(data))
    })
    process.send(host.getMultiaddrs()[0]!.toString())
  } else serve(() => ({ calls: { add: (_: unknown, n: number) => n + 1 } }))
}
