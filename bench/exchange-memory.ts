/**
 * Measures a trainer's memory, excluding its engine. Two processes hold parameters, gradients and momentum of the given size each. They
 * exchange and apply a few steps with the trainers' own strategy, executor and channels.
 *
 *   npm run bench -- exchange-memory [--megabytes 500] [--steps 3] [--over shm,stream]
 *
 * The result is the growth of the proportional set size (private memory plus a share of shared memory) since the arenas were allocated.
 */
import { type ChildProcess, fork } from 'node:child_process'
import { once } from 'node:events'
import { readFileSync } from 'node:fs'
import { setImmediate } from 'node:timers/promises'
import { parseArgs } from 'node:util'
import { availableTransports, createBulkEndpoint, type FabricChoice } from '../mesh/bulk/index.ts'
import { createTestHost } from '../test/mesh/bulk/hosts.ts'
import { joinRank } from '../test/training/collectives/rank.ts'
import { createArenas } from '../training/engines/arenas.ts'
import { createOptimizer } from '../training/optimizers/index.ts'

const { values } = parseArgs({
  options: {
    megabytes: { type: 'string', default: '500' },
    steps: { type: 'string', default: '3' },
    over: { type: 'string', default: 'shm,stream' },
    rank: { type: 'boolean', default: false }
  }
})

/** Returns this process's proportional set size in bytes. */
function memory(): number {
  return Number(/^Pss:\s+(\d+) kB/m.exec(readFileSync('/proc/self/smaps_rollup', 'utf8'))?.[1]) * 1024
}

interface Figures {
  arenas: number
  memory: number
}

async function serve(): Promise<void> {
  const host = await createTestHost()
  const over = values.over!
  const endpoint = createBulkEndpoint(host, { transports: over === 'stream' ? [] : await availableTransports([over as FabricChoice]) })
  endpoint.allow(() => true)
  const self = host.peerId.toString()
  process.on('disconnect', () => process.exit(0))
  process.send!({ peer: self, endpoints: endpoint.endpoints() })
  const [peers] = (await once(process, 'message')) as [{ peer: string; endpoints: string[] }[]]
  const members = peers.map(({ peer }) => ({ trainer: peer, node: peer }))
  for (const { peer, endpoints } of peers) if (peer !== self) await endpoint.connect(peer, endpoints)

  const before = memory()
  const size = Math.floor((Number(values.megabytes) * 1e6) / 4)
  const layout = { total: size, parameters: [{ offset: 0, size, lrMult: 1, decayMult: 1 }] }
  const optimizer = createOptimizer({ name: 'sgd', momentum: 0.9 }, layout)
  const arenas = createArenas({ parameters: size, statistics: 0, optimizer: optimizer.stateFloats })
  const rank = members.findIndex(m => m.trainer === self)
  const { run } = await joinRank({ generation: 1, members, rank, endpoint, arenas, allowed: over === 'shm' })
  const { parameters, gradients } = arenas
  await run(Number(values.steps), {
    compute: () => setImmediate(),
    apply: () => optimizer.apply({ parameters, gradients, state: arenas.optimizer, rate: 1e-3, scale: 0.5 })
  })
  const bytes = Object.values(arenas).reduce((sum: number, arena: Float32Array) => sum + arena.byteLength, 0)
  process.send!({ arenas: bytes, memory: memory() - before } satisfies Figures)
}

async function measure(over: string): Promise<void> {
  const args = ['--rank', '--over', over, '--megabytes', values.megabytes!, '--steps', values.steps!]
  const children = [0, 1].map(() => fork(import.meta.filename, args))
  const nextMessage = (child: ChildProcess) => once(child, 'message').then(([message]) => message)
  const peers = await Promise.all(children.map(nextMessage))
  peers.sort((a, b) => (a.peer < b.peer ? -1 : 1))
  const figures = children.map(nextMessage)
  for (const child of children) child.send(peers)
  for (const { arenas, memory } of (await Promise.all(figures)) as Figures[]) {
    console.log(
      `${over.padEnd(7)} arenas ${(arenas / 1e6).toFixed(0)} MB, memory ${(memory / 1e6).toFixed(0)} MB: ${(memory / arenas).toFixed(2)}×`
    )
  }
  for (const child of children) child.disconnect()
}

if (values.rank) await serve()
else for (const over of values.over!.split(',')) await measure(over)
