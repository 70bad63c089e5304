// Measures how busy the nodes' machines are. A node measures only when it is asked, so this costs nothing while nobody looks.
import { dirname } from 'node:path'
import { z } from 'zod'
import { type Clock, orTimeout } from '../common/index.ts'
import { type GpuUse, measureGpus } from '../mesh/index.ts'
import { type Activity, availableMemory, memoryLimit, readActivity } from '../native/index.ts'
import { spaceOf } from '../system/disk/index.ts'
import { Node } from './actors.ts'
import type { AgentContext } from './agent/local-job.ts'
import type { MachineUse, NodeUse } from './types.ts'

/** A rate is the mean over this time. */
const WINDOW_MS = 1000
const GPU_TIMEOUT_MS = 4000
const ANSWER_TIMEOUT_MS = 5000

const amount = z.number().nonnegative()
const space = z.object({ usedBytes: amount, totalBytes: amount })
const machineSchema = z.object({
  cpu: z.object({ cores: amount, utilization: amount }).optional(),
  memory: space,
  disk: space.optional(),
  network: z.object({ receivedBytesPerSecond: amount, sentBytesPerSecond: amount }).optional(),
  gpus: z.array(z.object({ id: z.string().max(256), memoryBytes: amount.optional(), utilization: amount.optional() })).max(1024)
})

export class MachineMeter {
  readonly #init: AgentContext
  #measuring: Promise<MachineUse> | undefined
  #gpuQuery: Promise<Map<string, GpuUse>> | undefined

  constructor(init: AgentContext) {
    this.#init = init
  }

  /** Concurrent callers share one measurement. */
  measure(): Promise<MachineUse> {
    this.#measuring ??= this.#measure().finally(() => {
      this.#measuring = undefined
    })
    return this.#measuring
  }

  async #measure(): Promise<MachineUse> {
    const { clock, folder } = this.#init
    const [rates, gpus, disk] = await Promise.all([measureRates(clock), this.#gpus(), spaceOf(dirname(folder))])
    const totalBytes = memoryLimit()
    return { ...rates, memory: { usedBytes: Math.max(0, totalBytes - availableMemory()), totalBytes }, ...(disk && { disk }), gpus }
  }

  async #gpus(): Promise<MachineUse['gpus']> {
    const { mesh, closed } = this.#init
    const gpus = mesh.capabilities(mesh.peer)?.devices.filter(({ uuid }) => uuid?.startsWith('GPU-')) ?? []
    if (gpus.length === 0) return []
    // A driver that hangs must neither hold back the other figures nor collect processes.
    this.#gpuQuery ??= measureGpus({ signal: closed }).finally(() => {
      this.#gpuQuery = undefined
    })
    const uses = await orTimeout(this.#gpuQuery, GPU_TIMEOUT_MS, () => new Map<string, GpuUse>())
    return gpus.map(({ id, uuid }) => ({ id, ...uses.get(uuid!) }))
  }
}

export async function measureRates(clock: Clock, read: () => Activity = readActivity): Promise<Pick<MachineUse, 'cpu' | 'network'>> {
  const [before, started] = [read(), clock.now()]
  await new Promise<void>(resolve => clock.setTimer(WINDOW_MS, resolve))
  const [{ cpu, network }, seconds] = [read(), (clock.now() - started) / 1000]
  // A total falls when an interface is removed.
  const rate = (from: number, to: number): number => Math.max(0, to - from) / seconds
  const rates: Pick<MachineUse, 'cpu' | 'network'> = {}
  if (cpu && before.cpu)
    rates.cpu = { cores: cpu.cores, utilization: Math.min(1, rate(before.cpu.busySeconds, cpu.busySeconds) / cpu.cores) }
  if (network && before.network) {
    rates.network = {
      receivedBytesPerSecond: rate(before.network.receivedBytes, network.receivedBytes),
      sentBytesPerSecond: rate(before.network.sentBytes, network.sentBytes)
    }
  }
  return rates
}

/** Asks every live node. */
export function collectMachineUse({ mesh, runtime }: AgentContext): Promise<NodeUse[]> {
  const ask = async (peer: string): Promise<NodeUse> => {
    try {
      const answer = await runtime.at(Node, peer, { node: peer }).call('machine', null, { deadline: ANSWER_TIMEOUT_MS })
      return { peer, use: machineSchema.parse(answer) }
    } catch (error) {
      return { peer, problem: mesh.withHostNames(`it has not reported its use: ${(error as Error).message}`) }
    }
  }
  return Promise.all(mesh.alive().map(ask))
}
