// The ranks of the allreduce benchmarks. Each is a process that runs the trainers' own code, and takes its orders from the benchmark.
import { type ChildProcess, spawn } from 'node:child_process'
import { once } from 'node:events'
import { monitorEventLoopDelay } from 'node:perf_hooks'
import { setImmediate } from 'node:timers/promises'
import { availableTransports, createBulkEndpoint, type FastTransport } from '../mesh/bulk/index.ts'
import { createRdmaTransport } from '../mesh/bulk/transports/rdma/rdma.ts'
import type { Host } from '../test/hosts/index.ts'
import { createTestHost } from '../test/mesh/bulk/hosts.ts'
import { joinRank } from '../test/training/collectives/rank.ts'
import { createArenas, TAIL } from '../training/engines/arenas.ts'

export interface RankTimes {
  /** The duration of each round in milliseconds. */
  times: number[]
  /** The p99 event-loop delay in milliseconds. */
  delay: number
  /** The CPU time of all threads in a round, in milliseconds. */
  cpuMs: number
}

export interface Ranks {
  /** Runs `warm` allreduces and then `rounds` more, and returns each rank's times for the latter. */
  measure(bytes: number, rounds: number, warm: number): Promise<RankTimes[]>
  stop(): Promise<void>
}

type Order =
  { peers: { peer: string; endpoints: string[] }[]; over: string } | { bytes: number; rounds: number; warm: number; generation: number }

/** The transports of UCX that need no device. Endpoints connect over TCP, and move to shared memory if that reports errors. */
export const UCX_TRANSPORTS: Record<string, NodeJS.ProcessEnv | undefined> = {
  'ucx-tcp': { UCX_TLS: 'tcp', UCX_NET_DEVICES: 'lo' },
  'ucx-posix': { UCX_TLS: 'posix,tcp', UCX_NET_DEVICES: 'lo', UCX_CM_USE_ALL_DEVICES: 'y', UCX_MM_ERROR_HANDLING: 'y' }
}

async function transportsOf(over: string, address: string): Promise<FastTransport[]> {
  const transports = UCX_TRANSPORTS[over]?.['UCX_TLS']
  if (transports === undefined) return over === 'shm' || over === 'rdma' ? await availableTransports([over]) : []
  return [createRdmaTransport({ kinds: over, transports, priority: 'tcp', ports: [[address]], watchdog: 10_000 })]
}

/** Runs one rank, which takes its orders from the parent process. */
async function serve(address: string, over: string): Promise<void> {
  const host = await createTestHost(address)
  const transports = await transportsOf(over, address)
  const kind = over === 'shm' || over === 'rdma' ? over : (transports[0]?.kind ?? 'stream')
  const endpoint = createBulkEndpoint(host, { transports })
  endpoint.allow(() => true)
  const self = host.peerId.toString()
  /** Its links stay open until all ranks have their last sum. */
  let previous: { close(): void } | undefined
  let members: string[] = []
  process.on('disconnect', () => process.exit(0))
  process.on('message', async (order: Order) => {
    if ('peers' in order) {
      members = order.peers.map(p => p.peer)
      await Promise.all(order.peers.filter(p => p.peer !== self).map(p => endpoint.connect(p.peer, p.endpoints)))
      const settled = () =>
        members.every(m => m === self || (endpoint.channel(m)?.kind === kind && endpoint.channel(m)?.encryption !== 'libp2p'))
      while (!settled()) await new Promise(resolve => setTimeout(resolve, 5))
      process.send?.({})
    } else process.send?.(await rounds(order))
  })
  process.send?.({ peer: self, endpoints: endpoint.endpoints() })

  /** Sums an array `warm + rounds` times, and returns the durations of the last `rounds` in milliseconds. */
  async function rounds(order: Extract<Order, { bytes: number }>): Promise<RankTimes> {
    const { generation, warm } = order
    previous?.close()
    const arenas = createArenas({ parameters: order.bytes / 4 - TAIL, statistics: 0, optimizer: 0 })
    const ranks = { generation, members: members.map(trainer => ({ trainer, node: '' })), rank: members.indexOf(self), endpoint }
    const channelsOnly = over === 'segments'
    const { backend, run } = await joinRank({ ...ranks, arenas, allowed: over === 'shm', plain: over === 'plain', channelsOnly })
    if (backend.usesChannels !== channelsOnly) throw new Error(`these ranks cannot run the allreduce '${over}'`)
    const times: number[] = []
    const delay = monitorEventLoopDelay({ resolution: 1 })
    let begun = 0
    let cpuBefore = process.cpuUsage()
    arenas.gradients.fill(1)
    // A round ends when the next one is requested, so there is one more round than is measured.
    await run(warm + order.rounds + 1, {
      async compute(step) {
        if (step === warm + 1) {
          delay.enable()
          cpuBefore = process.cpuUsage()
        }
        if (step > warm + 1) times.push(performance.now() - begun)
        await setImmediate()
        begun = performance.now()
      },
      apply() {}
    })
    delay.disable()
    const { user, system } = process.cpuUsage(cpuBefore)
    backend.stop()
    previous = backend
    return { times, cpuMs: (user + system) / 1000 / (order.rounds + 1), delay: delay.percentile(99) / 1e6 }
  }
}

function answerOf<T>(child: ChildProcess): Promise<T> {
  return new Promise((resolve, reject) => {
    const exited = (code: number | null) => reject(new Error(`a rank exited with ${code}`))
    child.once('exit', exited).once('message', answer => {
      child.off('exit', exited)
      resolve(answer as T)
    })
  })
}

/**
 * Starts the ranks and connects them. They use loopback unless `hosts` is given.
 *
 * @param over - `shm`, `stream`, `plain`, `segments`, `rdma` or one of {@link UCX_TRANSPORTS}
 */
export async function startRanks(ranks: number, over: string, hosts: Host[] = []): Promise<Ranks> {
  const children = Array.from({ length: ranks }, (_, rank) => {
    const { enter = [], address = '127.0.0.1' } = hosts[rank] ?? {}
    const [program, ...args] = [...enter, process.execPath, ...process.execArgv, import.meta.filename, address, over]
    return spawn(program!, args, { stdio: ['ignore', 'inherit', 'inherit', 'ipc'], env: { ...process.env, ...UCX_TRANSPORTS[over] } })
  })
  const askAll = <T>(order: Order): Promise<T[]> => {
    for (const child of children) child.send(order)
    return Promise.all(children.map(child => answerOf<T>(child)))
  }
  const peers = await Promise.all(children.map(child => answerOf<{ peer: string; endpoints: string[] }>(child)))
  await askAll({ peers: peers.sort((a, b) => (a.peer < b.peer ? -1 : 1)), over })
  let generation = 0
  return {
    measure: (bytes, rounds, warm) => askAll<RankTimes>({ bytes, rounds, warm, generation: ++generation }),
    async stop() {
      for (const child of children) child.disconnect()
      await Promise.all(children.map(child => once(child, 'exit')))
    }
  }
}

if (process.argv[1] === import.meta.filename) await serve(process.argv[2]!, process.argv[3]!)
